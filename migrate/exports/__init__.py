"""Exports the mail of an account to files that other mail software can open."""
