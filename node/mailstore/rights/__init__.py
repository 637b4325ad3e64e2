"""Access rights (RFC 4314): their rows, and their enforcement for commands.

A delegate is a principal other than the owner of the account. See docs/design/access.md.

These rules keep a delegate within its rights:

- An RPC or a command without a rule is denied to delegates, and a read that has bypassed its rule
  fails. Failure prevented: A new feature ignores the principal.
- A read is checked in every view that it reads, and a write when it is applied. Failure prevented:
  A delegate reads or changes mail that arrived after a revocation.
- Rights are checked before preconditions and UIDVALIDITY. Failure prevented: An error distinguishes
  a hidden mailbox from a missing one.
- Clients, routers and nodes each refuse a principal below feature level 5. Failure prevented: An
  older node ignores the field and allows everything.
- The native core leaves a command with an unknown field to Python. Failure prevented: The fast path
  skips the check.
- A grant names the grantee's incarnation, and mailbox numbers are never reused. Failure prevented:
  A recreated account or mailbox inherits rights.
- The fingerprint of a write includes the principal's account, but not its groups. Failure
  prevented: Another user receives a stored reply, or a retry is taken for a new request.
- A retry receives its stored reply even after a revocation. Failure prevented: A move between
  accounts takes a stored copy for a failed one.
- Changes of rights, and the writes of delegates, are not acknowledged at ACCEPTED. Failure
  prevented: A revocation is lost, or a denied append is reported as stored.
- Without `r` in the whole account, a delegate can name only the blobs of its own uploads. Failure
  prevented: Appending a guessed blob ID copies hidden mail into a readable mailbox.
- Without that right, responses have no stored thread IDs, and threads are computed from the
  readable messages alone. Failure prevented: Appending a reply reveals whether a hidden message has
  a certain Message-ID, or a row shows the sender or the text of a hidden message.
- Such a delegate's states identify its rights. Failure prevented: After it has joined or left a
  group, a list of changes omits the messages that it has gained or lost.
- Caches hold complete pages, and each response is redacted afterwards. Failure prevented: One user
  receives the page of another.
- UndeleteMessages does not fall back to an INBOX that has grants. Failure prevented: The mail of a
  deleted private mailbox becomes shared.
- A delegate cannot assign a role to a mailbox. Failure prevented: The owner's sent mail or drafts
  go to a shared mailbox.

These alternatives were rejected:

- Checks in the gateway would have to be repeated by every service, and would race with revocations.
- Rights in documents would be rolled back by a restore, and rights in the mailbox record would take
  deliveries off the native core.
- Matching a restricted certificate against the principal alone would let its holder claim any
  group, and so reach accounts outside its patterns.
- Negative rights would make the omission of a group widen a principal's access.
- Filtering the owner's threads for the grantee of one folder would reveal the hidden messages that
  start or link them. Each set of readable mailboxes has its own query index instead.
- A private Seen flag would need counters, searches and MODSEQs for each user.
"""
