"""The IMAP model test for several users who share mailboxes while processes are killed."""
