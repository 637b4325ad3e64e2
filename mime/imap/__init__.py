"""The descriptions of a message in IMAP syntax, which both nodes and gateways compute."""
