"""Restores expunged messages and deleted mailboxes during the undelete window."""
