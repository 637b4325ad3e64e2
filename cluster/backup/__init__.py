"""Cluster backups, log archiving and restores. See docs/design/recovery.md."""
