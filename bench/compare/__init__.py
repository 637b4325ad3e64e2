"""Compares mailraft with alternative systems (peers) on the same workloads.

run.py parses the options and starts the peers. rotation.py measures them one timed slice at a time,
and deferred.py waits for the work that a slice leaves behind. rows.py defines the rows of the
table, and standalone.py measures those that need their own procedure. interface.py defines a peer,
and each peer has its own module. mail_protocols.py is the client of both Dovecot and the gateway.
worker.py runs a peer's clients, results.py holds the results, and report.py formats them.
sustained.py is a benchmark of its own, which delivers for a minute to one system at a time.

All systems run with fsync, three replicas and majority acknowledgement (Dovecot has one node),
without TLS on loopback. They receive the same messages from one client process with uvloop and one
connection pool. A rotation keeps all servers running. Each peer's module describes what differs.
"""
