"""The state machine of the meta group, which stores a cluster's nodes, shards, jobs and settings.

It is pure: it does no I/O, reads no clock and computes no placement, because everything in a
command was decided before the command was proposed. From the node package it imports only the
shared interfaces, the key layout, and the mail store's transactions and request deduplication.
"""
