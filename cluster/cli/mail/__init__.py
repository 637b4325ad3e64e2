"""The CLI commands that manage accounts and their mail."""
