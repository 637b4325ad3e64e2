"""The `mailraft backup` and `mailraft restore` commands."""
