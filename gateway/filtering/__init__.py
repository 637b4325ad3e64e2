"""Stores the Sieve scripts of accounts, and applies them to incoming mail.

A delivery passes through these modules:
  service     is the entry point for LMTP
  evaluation  runs the scripts, with the data of global_scripts, script_cache, mailboxes and memory
  scheduler   keeps expensive runs off the event loop
  planning    turns the actions into the plan of one write
  execution   commits the plan, and plans again if the store rejects it
  action_log  reports the result

`mailraft sieve run` evaluates stored messages in stored_mail, and changes them in stored_changes.

Cached scripts and mailboxes are validated by the account that RCPT reads anyway. A version number
for the mailbox tree would save a read after a change, but every command that changes a mailbox
would have to be replaced.
"""
