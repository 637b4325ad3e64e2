"""A Sieve interpreter (RFC 5228), which turns a script and a message into a list of actions.

The package is pure: it performs no I/O, reads no clock and executes no action.
"""
