"""The IMAP view of mailboxes: names, flags, sequence numbers and cached indexes."""
