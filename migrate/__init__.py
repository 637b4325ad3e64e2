"""Imports mail from files and IMAP servers, and exports it as mbox, Maildir or .eml files."""
