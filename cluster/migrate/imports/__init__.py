"""Brings the mail of a source into an account, and follows it from run to run."""
