"""RPC handlers for accounts, mailboxes, passwords and aliases."""
