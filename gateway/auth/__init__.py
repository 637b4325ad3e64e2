"""Authenticates the users of a gateway."""
