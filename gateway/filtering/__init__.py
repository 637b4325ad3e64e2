"""Stores the Sieve scripts of accounts, and applies them to incoming mail."""
