"""Removes what deleted accounts, aliases and messages have left in other places."""
