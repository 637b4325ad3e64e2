"""Compares mailraft with alternative systems (peers) on the same workloads.

run.py parses the options and measures the peers in rotation, one timed slice at a time. rows.py
defines the rows of the table, and standalone.py measures those that need their own procedure.
interface.py defines a peer, and each peer has its own module. worker.py runs a peer's client,
results.py holds the results, and report.py formats them.

All systems run with fsync, three replicas and majority acknowledgement (Dovecot has one node),
without TLS on loopback. They receive the same messages from one client process with uvloop and one
connection pool. All servers run throughout, and the first peer changes in each round. Dirty pages
are flushed before and after each slice, so that writes are attributed to the right peer. Each
peer's module describes what differs.
"""
