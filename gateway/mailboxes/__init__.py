"""Mailboxes and messages as IMAP, POP3 and Sieve all see them: names, flags and content."""
