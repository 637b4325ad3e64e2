"""The POP3 UIDLs of an account's messages."""
