"""The IMAP4rev1 and IMAP4rev2 server (RFC 3501, RFC 9051), a client of the mail store."""

from mailraft.gateway.imap.server import ImapServer
from mailraft.gateway.imap.settings import ImapOptions, ImapSettings

__all__ = ["ImapOptions", "ImapServer", "ImapSettings"]
