"""The IMAP wire syntax: parsing of commands and formatting of responses, without the store."""
