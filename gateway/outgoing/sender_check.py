"""Keeps the holder of a restricted certificate from sending mail as somebody else.

The store marks each entry that such a caller writes (wire/queued_mail.py). A gateway sends a marked
entry only if it has composed that entry itself, or if the account may use the sender's address. The
caller could also replace the chunks of an unmarked entry, so an entry has a digest of its message.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import json
import re
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping
from contextlib import aclosing
from typing import Final

from mailraft.accounts.queue.entries import CHUNK_BYTES
from mailraft.gateway.common.spool import SpooledMessage
from mailraft.gateway.outgoing.redirect import LOOP_FIELD
from mailraft.gateway.queue.claim import Claim
from mailraft.gateway.queue.handler import PermanentError
from mailraft.mime.addresses import parse_addresses
from mailraft.mime.raw_fields import locate_fields
from mailraft.wire.queued_mail import RESTRICTED_ATTRIBUTE

# This function returns the ids of the accounts that may send mail from an address.
SenderLookup = Callable[[str], Awaitable[Collection[str]]]

_DIGEST: Final = "sha256"
_SIGNATURE: Final = "signature"
_SIGNED_ATTRIBUTES: Final = ("sender", "fallback_sender", "recipient", "recipients", _DIGEST)
_AUTHOR_FIELDS: Final = (b"from", b"sender", b"resent-from", b"resent-sender")
_REDIRECTED_FROM: Final = re.compile(LOOP_FIELD.encode() + rb":\s+([^\s<>]{1,512})\r\n")
_AUTHORS_MAX: Final = 8
_HEADER_BYTES_MAX: Final = 64 * 1024
_REFUSAL: Final = "the mail was queued with a restricted certificate, and"


async def _find_nobody(_address: str) -> Collection[str]:
    return ()


class SenderCheck:
    """Signs the entries that a gateway composes, and checks the entries that it claims."""

    def __init__(self) -> None:
        self.find_senders: SenderLookup = _find_nobody
        self._key = secrets.token_bytes(32)

    async def sign(self, attributes: dict[str, str], message: SpooledMessage) -> None:
        """Add the digest of the message and the signature of this process to a new entry."""
        digest = hashlib.sha256()
        for offset in range(0, len(message), CHUNK_BYTES):
            if offset:
                await asyncio.sleep(0)
            digest.update(message.read(offset, CHUNK_BYTES))
        attributes[_DIGEST] = digest.hexdigest()
        attributes[_SIGNATURE] = self._compute_signature(attributes)

    def is_trusted(self, attributes: Mapping[str, str]) -> bool:
        """Return whether an entry may have any sender."""
        if RESTRICTED_ATTRIBUTE not in attributes:
            return True
        signature = str(attributes.get(_SIGNATURE))
        expected = self._compute_signature(attributes)
        return signature.isascii() and hmac.compare_digest(signature, expected)

    async def check_envelope(self, claim: Claim) -> None:
        """Raise PermanentError unless the envelope sender is null or the account may use it.

        A restricted gateway relies on others to retry its redirects. Their original sender cannot
        be verified, so the address of the redirecting user replaces it.
        """
        attributes = claim.entry.attributes
        if attributes.get("action") == "redirect" and attributes["sender"]:
            attributes["sender"] = await _read_redirecting_user(claim) or attributes["sender"]
        if attributes["sender"]:
            await self._check_address(claim, attributes["sender"])
        fallback = attributes.get("fallback_sender")
        if fallback and claim.ref.account_id not in await self.find_senders(fallback):
            del attributes["fallback_sender"]  # The null sender may still be accepted.

    async def read_chunks(self, claim: Claim, *, is_trusted: bool) -> AsyncGenerator[bytes]:
        """Yield a queued message, or raise PermanentError before its end if it must not be sent.

        The bytes are checked while they are sent, because a chunk can change between two reads.
        """
        attributes = claim.entry.attributes
        # Any user can redirect the mail of another author under the user's own envelope sender.
        is_own_redirect = attributes.get("action") == "redirect" and bool(attributes["sender"])
        is_author_allowed = is_trusted or is_own_redirect
        digest = hashlib.sha256()
        async with aclosing(claim.read_chunks()) as chunks:
            async for chunk in chunks:
                if not is_author_allowed:
                    for address in _list_authors(chunk):
                        await self._check_address(claim, address)
                    is_author_allowed = True
                digest.update(chunk)
                yield chunk
        if not is_author_allowed:
            raise PermanentError(f"{_REFUSAL} is empty")
        if _DIGEST in attributes and attributes[_DIGEST] != digest.hexdigest():
            raise PermanentError("the message was changed after it had been queued")

    async def _check_address(self, claim: Claim, address: str) -> None:
        if claim.ref.account_id not in await self.find_senders(address):
            raise PermanentError(f"{_REFUSAL} its account may not use the address of its sender")

    def _compute_signature(self, attributes: Mapping[str, str]) -> str:
        signed = json.dumps([attributes.get(name) for name in _SIGNED_ATTRIBUTES])
        return hmac.new(self._key, signed.encode(), hashlib.sha256).hexdigest()


async def _read_redirecting_user(claim: Claim) -> str:
    """Return the address in the field with which a gateway begins a redirect, or ""."""
    async with aclosing(claim.read_chunks()) as chunks:
        match = _REDIRECTED_FROM.match(await anext(chunks, b""))
    return match[1].decode(errors="replace") if match else ""


def _list_authors(first_chunk: bytes) -> set[str]:
    """Return the addresses in the originator fields of a message. Raises PermanentError."""
    header, separator, _ = first_chunk[:_HEADER_BYTES_MAX].partition(b"\r\n\r\n")
    if not separator:
        raise PermanentError(f"{_REFUSAL} its header has no end")
    # The relay may take a bare CR or LF for the end of a line.
    header = b"\r\n".join(header.splitlines())
    authors: set[str] = set()
    for name, start, end in locate_fields(header):
        if name not in _AUTHOR_FIELDS:
            continue
        value = header[start:end].partition(b":")[2].replace(b"\r\n", b"")
        mailboxes, is_truncated = parse_addresses(value.decode(errors="replace"))
        if is_truncated or not mailboxes:
            raise PermanentError(f"{_REFUSAL} its author cannot be read")
        authors.update(f"{local_part}@{domain}" for _, local_part, domain in mailboxes)
    if not 1 <= len(authors) <= _AUTHORS_MAX:
        raise PermanentError(f"{_REFUSAL} has {len(authors)} authors")
    return authors
