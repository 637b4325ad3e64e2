"""Mails the alarms of a cluster to its operator, from the gateways.

ledger   decides which alarms have begun or ended, and when a mail is due
message  composes a mail, and hands it to the relay
state    keeps the ledgers in a file
mailer   polls the alarms, and coordinates with the other gateways

These alternatives were rejected:

- The queue of outgoing mail and a replicated ledger both need a cluster that accepts writes.
- The nodes have no relay, and cannot report that they are all down.
"""
