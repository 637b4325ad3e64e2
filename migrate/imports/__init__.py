"""Imports mail from a source into an account. Later runs apply only the changes."""
