"""Verifiers for Dovecot's password schemes. `mailraft.passwords.hashes` selects among them."""
