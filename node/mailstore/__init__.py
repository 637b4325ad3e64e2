"""The deterministic state machine that stores mail, and the queries that read its state.

Applying a log entry to a view of the state yields the effects to write and one reply per command.
This package is pure: it uses no clock, no randomness and no I/O other than the view, and it does
not parse MIME. Times, ids and parsed header data arrive in the command.
"""
