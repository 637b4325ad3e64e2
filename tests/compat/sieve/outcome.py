"""The result of filtering one message, in a form that both implementations can be reduced to."""

from __future__ import annotations

import email
import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from tests.compat.sieve import site
from tests.compat.sieve.samples import Sample, list_fields

SUCCESS, COMPILE_ERROR, RUNTIME_ERROR, CRASH = "success", "compile error", "runtime error", "crash"


@dataclass(frozen=True)
class Job:
    """Scripts that run in sequence on one message.

    If `execute` is true, the outcome describes the stored messages, including their edited header
    fields. Otherwise it describes the actions.
    """

    scripts: tuple[str, ...]
    sample: Sample
    envelope: site.Envelope
    included: Mapping[str, str] = field(default_factory=dict)
    execute: bool = False


@dataclass(frozen=True)
class Outcome:
    """A status and the sorted descriptions of the actions. The error text is not compared."""

    status: str
    actions: tuple[str, ...] = ()
    error: str = field(default="", compare=False)


def describe_store(mailbox: str, flags: Iterable[str], *options: str) -> str:
    """Describe a stored message. IMAP flags and the name INBOX are case-insensitive."""
    mailbox = "INBOX" if mailbox.upper() == "INBOX" else mailbox
    return " ".join(("store", repr(mailbox), *sorted({flag.lower() for flag in flags}), *options))


def describe_edits(original: bytes, stored: bytes) -> list[str]:
    """Describe how a stored message differs from the original, ignoring how fields are encoded."""
    original, stored = original.replace(b"\r\n", b"\n"), stored.replace(b"\r\n", b"\n")
    if stored == original:
        return []
    before, after = (_split_fields(raw) for raw in (original, stored))
    body = stored.partition(b"\n\n")[2]
    return [
        *(f"-{index}:{text[:30]!r}" for index, text in enumerate(before) if text not in after),
        *(f"+{index}:{_decode(text)}" for index, text in enumerate(after) if text not in before),
        f"fields={len(after)} body={hashlib.sha256(body).hexdigest()[:8]}",
    ]


def _split_fields(raw: bytes) -> list[bytes]:
    header = raw.partition(b"\n\n")[0].rstrip(b"\n")
    return header.replace(b"\n ", b" ").replace(b"\n\t", b" ").split(b"\n")


def _decode(text: bytes) -> list[tuple[str, str]]:
    fields = list_fields(email.message_from_bytes(text))
    return [(name.lower(), " ".join(value.split())) for name, value in fields]
