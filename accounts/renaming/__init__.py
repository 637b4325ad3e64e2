"""Renames accounts and domains while mail keeps arriving."""
