"""Verifiers for Dovecot's password schemes. `mailraft.wire.passwords` selects among them."""
