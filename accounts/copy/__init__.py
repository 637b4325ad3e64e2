"""Copies the mailboxes, messages and documents of an account, for renames and restores."""
