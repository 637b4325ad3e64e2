"""Builds a message from fields such as its recipients, its text and its attachments."""
