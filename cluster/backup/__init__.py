"""Cluster backups, log archiving and restores. See docs/design/recovery.md.

These alternatives were rejected:

- RocksDB checkpoints are tied to one replica and to one software version.
- If only new backups got compacted chunks, or if some were full, each monthly backup would have its
  own copy of all mail.
- If leaders kept their log until it was archived, a stopped `mailraft backup stream` would fill
  their disks.
"""
