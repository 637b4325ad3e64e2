"""State machine commands that create, update and delete accounts and mailboxes."""
