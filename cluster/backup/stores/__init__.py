"""Backup stores in a bucket and with encryption, and the opening of the configured store."""
