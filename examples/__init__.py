"""Example programs that use mailraft."""
