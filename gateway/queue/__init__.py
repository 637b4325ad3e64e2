"""A durable work queue in the documents of accounts, which all gateways serve together.

An entry is committed in the same write as the change that causes it. It is processed at least once,
and is removed only after its handler has finished or has abandoned it.

  entries   the names and the stored form of entries and their payloads
  handler   the interface that each kind of entry implements
  claim     the exclusive, renewable right of one gateway to process an entry
  attempt   one attempt to process an entry, and its outcome
  clock_jumps  holds the mail whose time has passed in a jump of the clock
  backlog   the due entries that wait for a worker, served in turns by account
  runner    finds the due entries of one kind, and runs a bounded number of attempts
  service   the queue of one gateway
  admin     lists, flushes and deletes entries
"""
