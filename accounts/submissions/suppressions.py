"""The suppression list of an account, which has the addresses to which it sends no more mail.

Each address is one document, so a lookup does not depend on the size of the list, and writers of
different addresses do not conflict. The name is a hash, because names are visible to callers that
may not read the content. The switch is the only document of its collection, so an Account shows
whether the list is on, and a send needs no further read while it is off.

Storing many addresses in one document was rejected, because every bounce would rewrite all of them.
"""

from __future__ import annotations

import enum
import hashlib
import json
import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Final

from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.retry import write_once
from mailraft.accounts.submissions import records
from mailraft.accounts.submissions.records import RecipientRecord, RecipientState, SubmissionRecord
from mailraft.client import (
    AsyncClient,
    CheckDocument,
    Consistency,
    DocumentChange,
    PutDocument,
    errors,
)
from mailraft.v1.account_pb2 import Account
from mailraft.v1.document_pb2 import Document
from mailraft.wire import limits
from mailraft.wire.addresses import MailAddress, ascii_domain
from mailraft.wire.submissions import SUPPRESSED_COLLECTIONS, SUPPRESSION_SWITCH

log = logging.getLogger(__name__)

_SWITCH_COLLECTION: Final = SUPPRESSION_SWITCH.rpartition("/")[0]
_NOT_AUTHORIZED: Final = "5.7.1"  # See RFC 3463 section 3.8.
_TIME_MAX_MS: Final = 253_402_300_799_000  # This is the end of the year 9999.
_DETAIL: Final = "the address is on the account's suppression list"


class SuppressionCause(enum.StrEnum):
    """Why an address is on the list. submission.proto describes the values."""

    UNSPECIFIED = enum.auto()
    FAILURE = enum.auto()
    COMPLAINT = enum.auto()
    MANUAL = enum.auto()


@dataclass(frozen=True, slots=True)
class SuppressedAddress:
    """One entry of a suppression list."""

    address: str
    reason: SuppressionCause = SuppressionCause.UNSPECIFIED
    time_ms: int = 0
    submission_id: str = ""
    status_code: str = ""
    detail: str = ""

    @classmethod
    def from_failure(cls, submission_id: str, failed: RecipientRecord) -> SuppressedAddress:
        """Return the entry for a recipient whose address does not accept mail."""
        reason = SuppressionCause.FAILURE
        return cls(
            failed.address, reason, failed.time_ms, submission_id, failed.status_code, failed.detail
        )

    @classmethod
    def decode(cls, document: Document) -> SuppressedAddress:
        """Return the entry in a document. A damaged one has no address, but is still in effect."""
        with suppress(KeyError, RecursionError, TypeError, ValueError):
            stored = json.loads(document.content)
            entry = cls(
                address=stored["address"],
                reason=SuppressionCause(stored["reason"]),
                time_ms=stored["time_ms"],
                submission_id=stored["submission_id"],
                status_code=stored["status_code"],
                detail=stored["detail"],
            )
            # An import or a service can store any content. A lone surrogate fails to encode.
            for text in (entry.address, entry.submission_id, entry.status_code, entry.detail):
                str.encode(text)
            if type(entry.time_ms) is int and 0 <= entry.time_ms <= _TIME_MAX_MS:
                return entry
        return cls("", detail=f"the document {document.name} is damaged")

    def build_put(self, *, if_absent: bool = False) -> PutDocument:
        """Return the change that stores the entry. It never expires, whatever a clock shows."""
        content = json.dumps(asdict(self), separators=(",", ":")).encode()
        return PutDocument(format_name(self.address), content, if_absent=if_absent)


def format_name(address: str) -> str:
    """Return the name of the document of an address.

    Only the case of ASCII letters is ignored. Unicode's case folding maps U+017F to "s", so anybody
    could have another person suppressed by subscribing a spelling that bounces.
    """
    local_part, domain = MailAddress.parse(address)
    key = f"{local_part}@{ascii_domain(domain)}".encode(errors="replace").lower()
    digest = hashlib.sha256(key).digest()
    collection = SUPPRESSED_COLLECTIONS[digest[-1] % len(SUPPRESSED_COLLECTIONS)]
    return f"{collection}/{digest[:16].hex()}"


def is_enabled(account: Account) -> bool:
    """Return whether the list of an account is on."""
    return _SWITCH_COLLECTION in account.document_collections


def count_entries(account: Account) -> int:
    """Return the number of addresses on the list of an account."""
    totals = account.document_collections
    return sum(totals[each].documents for each in SUPPRESSED_COLLECTIONS if each in totals)


async def find_entries(
    client: AsyncClient, account_id: str, addresses: Iterable[str]
) -> dict[str, SuppressedAddress]:
    """Return the entries of those addresses that are on the list, whether or not it is on."""
    names = {each: format_name(each) for each in addresses}
    found = await client.get_documents(
        account_id, sorted(set(names.values())), consistency=Consistency.LEASE
    )
    return {
        address: SuppressedAddress.decode(found[name])
        for address, name in names.items()
        if name in found
    }


async def list_refusals(
    client: AsyncClient, account: Account, addresses: Iterable[str]
) -> list[RecipientRecord]:
    """Return the final status of each recipient to which an account must not send."""
    if not is_enabled(account):
        return []
    status = records.build_status("", RecipientState.FAILED, _NOT_AUTHORIZED, _DETAIL)
    found = await find_entries(client, account.account_id, addresses)
    return [replace(status, address=each, is_suppressed=True) for each in found]


async def refuse_recipients(
    client: AsyncClient, account: Account, record: SubmissionRecord
) -> SubmissionRecord:
    """Fail the suppressed recipients. Raises RecipientSuppressedError if that leaves none."""
    pending = record.list_pending()
    refusals = {each.address: each for each in await list_refusals(client, account, pending)}
    if not refusals:
        return record
    if len(refusals) == len(pending):
        raise errors.RecipientSuppressedError(f"<{pending[0]}>: {_DETAIL}")
    recipients = tuple(refusals.get(each.address, each) for each in record.recipients)
    return replace(record, recipients=recipients)


async def add_if_enabled(
    client: AsyncClient, account_id: str, entries: Sequence[SuppressedAddress]
) -> None:
    """Add the addresses that a list lacks, if it is on.

    Call this before storing the status that is its cause. A crash then repeats both steps, and
    whoever learns of the status finds the address suppressed.
    """
    size = limits.DOCUMENTS_PER_CALL_MAX - 1
    for start in range(0, len(entries), size):
        attempt = partial(_add_missing, client, account_id, entries[start : start + size])
        await retry_on_conflict("the suppression list", attempt)


async def _add_missing(
    client: AsyncClient, account_id: str, entries: Sequence[SuppressedAddress]
) -> None:
    puts = {put.name: put for put in (each.build_put(if_absent=True) for each in entries)}
    found = await client.get_documents(
        account_id, [SUPPRESSION_SWITCH, *puts], consistency=Consistency.LEASE
    )
    if SUPPRESSION_SWITCH not in found:
        return
    # No other incarnation of the account has this etag.
    check = CheckDocument(SUPPRESSION_SWITCH, if_etag=found[SUPPRESSION_SWITCH].etag)
    missing = [put for name, put in puts.items() if name not in found]
    while missing:
        changes: list[DocumentChange] = [check, *missing]
        try:
            await write_once(client.write_documents, account_id, changes)
        except errors.LimitReachedError as error:
            # A full list must not keep the status of the mail from being stored.
            full = f"{error.metadata.get('collection', '')}/"
            fitting = [each for each in missing if not each.name.startswith(full)]
            if len(fitting) == len(missing):
                fitting = []
            log.warning(
                "%s: %d addresses do not fit into the suppression list: %s",
                entries[0].submission_id,
                len(missing) - len(fitting),
                error,
            )
            missing = fitting
        else:
            return
