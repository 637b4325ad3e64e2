"""Cluster backups, log archiving and restores. See docs/decisions/0012."""
