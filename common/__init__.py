"""Helpers for commands and long operations, which know nothing about mail or clusters."""
