"""Access rights (RFC 4314): their rows, and their enforcement for commands.

A delegate is a principal other than the owner of the account. See docs/design/access.md.
"""
