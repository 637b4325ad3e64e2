"""State machine commands that add, move, flag, expunge and undelete messages."""
