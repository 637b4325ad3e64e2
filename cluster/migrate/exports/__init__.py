"""Writes the mail of an account as files that other programs open."""
