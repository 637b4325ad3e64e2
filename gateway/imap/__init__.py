"""The IMAP4rev1 and IMAP4rev2 server (RFC 3501, RFC 9051), a client of the mail store.

docs/imap.md lists the deviations from the RFCs that users can notice. These are the minor ones, and
further details:

- As with Dovecot, BINARY does not convert the line endings within base64 text (RFC 3516 section 6),
  because they are the sender's data. LMTP does not announce BINARYMIME.
- SEARCH HEADER with an empty string does not match an empty envelope field, because the store would
  have to read every message that lacks the field.
- The gateway removes the new messages of a failed COPY, REPLACE or MOVE within one mailbox (RFC
  8508 section 3.3, RFC 9051 sections 6.4.7 and 6.4.8), unless it stops, the store is unreachable,
  or the old message may already be expunged.
- `NOTIFY SET STATUS (mailboxes ...)` accepts a single message event (RFC 5465 section 5), because
  imaptest requires that.
- The FETCH for a new message precedes ESEARCH ADDTO, as RFC 5465 section 7 requires, although
  section 5.2 requires the opposite.
- Commands other than IDLE report all changes to the selected mailbox, even those that NOTIFY did
  not request.
- A subscription outlives its mailbox for only 55 names per account (RFC 3501 section 6.3.6). Beyond
  that, DELETE and RENAME send an untagged NO.
- Mailbox names may have unassigned code points other than noncharacters (RFC 9051 section 5.1), so
  that they can use newer Unicode versions.
- There is no BYE if the gateway stops during a command, a read fails within a literal, or the
  client has stopped reading (RFC 3501 section 3.4), because it could be taken for message data.
- The unregistered capability THREAD=REFS does not start with X (RFC 3501 section 7.2.1), because
  clients look for this name.

Unlike in Dovecot, the last line of a MIME part counts as a line even without a line ending, and
BINARY of a multipart does not decode its parts. A header without an empty line ends after its last
field, and every header ends after 1 MiB at the latest. tests/compat/dovecot/differences.py lists
the differences in individual responses. acl_differences.py beside it does so for shared mailboxes,
and tests/compat/james/failures.py for the ACL scripts of Apache James.
"""

from mailraft.gateway.imap.server import ImapServer
from mailraft.gateway.imap.settings import ImapOptions, ImapSettings

__all__ = ["ImapOptions", "ImapServer", "ImapSettings"]
