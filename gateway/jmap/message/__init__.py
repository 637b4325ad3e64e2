"""Converts between MIME messages and the JSON of an Email, without I/O (RFC 8621 section 4.1)."""
