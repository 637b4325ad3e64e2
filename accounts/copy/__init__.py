"""Copies the mailboxes, messages and documents of an account, for renames and restores.

These alternatives were rejected:

- Keeping the UIDVALIDITY as well as the UIDs would spare clients a resynchronization, but one
  delivery to the target would give a known UID to another message.
- Removing the quota during a copy would leave the account unlimited after a kill. Each append
  ignores the quota instead.
- Restoring the order within a mailbox that still exists would give unchanged messages new UIDs.
"""
