"""Spam learning: trains rspamd with the messages that users move into or out of Junk.

recorder   decides what an IMAP COPY or MOVE means, and records the lessons before it runs
lessons    the stored form of an account's pending lessons
trainer    the queue handler that posts the lessons of one account
rspamd     the client of rspamd's controller, which needs the extra `rspamd`
service    assembles these for one gateway

An account has one queue entry for all its lessons. One entry per message would let retries reorder
the verdicts on a message, and would retry 10,000 entries separately while rspamd is down.

A lesson is stored before the move. Document changes in MoveMessages and CopyMessages would make the
two atomic, but would enlarge two frequent commands only to avoid lessons that are correct anyway.

These alternatives were rejected:

- Training during the command, as Dovecot does, makes the user wait, and loses the lesson if rspamd
  is down.
- Learning from the mail that Sieve files into Junk would teach rspamd its own opinion.
- Following the change feed would keep the work out of the IMAP command, but gateways would have to
  share a stored cursor.
"""
