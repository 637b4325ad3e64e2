"""Evaluates the IMAP commands SEARCH, SORT and THREAD."""
