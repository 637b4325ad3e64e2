"""The LMTP server (RFC 2033)."""

from mailraft.gateway.lmtp.server import Lmtp

__all__ = ["Lmtp"]
