"""Finds the messages of an account that a forced recovery has lost and the cluster still lacks.

A message of an old replica is not missing in any of these cases:

- It survived the recovery, as the account's divergence point shows, even if it was purged since.
- An earlier restore has dealt with it, as the ledger shows.
- The account has a message with the same bytes that no other message explains. Its date may
  differ, because an MTA that got no reply from the old site delivers it again.

Comparing with the expunged messages alone was rejected, because they are purged. Replaying the lost
entries on the cluster was rejected, because they refer to UIDs and IDs that now mean something
else, and would send mail again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, Protocol

from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.ledger import LedgerEntry, RestoreLedger, derive_key
from mailraft.cluster.backup.restoring.renamed import find_new_name
from mailraft.internal.v1.backup_service_pb2 import MessageContent
from mailraft.internal.v1.record_pb2 import DivergencePointRecord
from mailraft.v1.account_pb2 import Account
from mailraft.v1.mailbox_pb2 import Mailbox
from mailraft.wire import errors, feature_levels, reserved_attributes

_CREATION_PREFIX: Final = "restore-"


class OldMessage(Protocol):
    """The fields of a message record that identify the message."""

    @property
    def message(self) -> int: ...
    @property
    def sha256(self) -> bytes: ...
    @property
    def created_modseq(self) -> int: ...
    @property
    def modseq(self) -> int: ...
    @property
    def internal_time_ms(self) -> int: ...


@dataclass(frozen=True)
class OldAccount:
    """An account as it was before a forced recovery, and the point at which its changes were lost.

    `creation` is the value of its attribute CREATION. `point` is empty if the account did not
    survive, or if the recovery was too old to record it.
    """

    account_id: str
    created_ms: int
    creation: str
    point: DivergencePointRecord

    @property
    def origin(self) -> str:
        """The value of CREATION in an account that a restore has created in place of this one."""
        if self.creation.startswith(_CREATION_PREFIX):
            return self.creation
        return _CREATION_PREFIX + self.derive_key("account").hex()

    def is_same(self, live: Account) -> bool:
        """Return whether a live account is this incarnation, so that IDs are comparable."""
        return (live.account_id, live.created_time_ms) == (self.account_id, self.created_ms)

    def is_continued_by(self, live: Account) -> bool:
        """Return whether a live account is this one, or was created by a restore in its place."""
        return (
            self.is_same(live) or live.attributes.get(reserved_attributes.CREATION) == self.origin
        )

    def has_survived(self, message: OldMessage) -> bool:
        """Return whether the cluster is known to have had a message after the recovery."""
        is_committed = message.created_modseq <= self.point.modseq
        return is_committed or (message.message, message.sha256) in self._uncommitted

    @cached_property
    def _uncommitted(self) -> set[tuple[int, bytes]]:
        return {(each.message, each.sha256) for each in self.point.uncommitted}

    def derive_key(self, *parts: object) -> bytes:
        """Return the key in a ledger for something that belongs to this account."""
        return derive_key(self.account_id, self.created_ms, *parts)

    def build_entry(self, message: OldMessage) -> LedgerEntry:
        """Return the entry in a ledger for the current version of a message."""
        # Replicas whose logs have diverged can give one number to different messages.
        key = self.derive_key("message", message.message, message.sha256.hex())
        return LedgerEntry(key, message.modseq)

    def build_mailbox_entry(self, mailbox: Mailbox) -> LedgerEntry:
        """Return the entry in a ledger for a mailbox."""
        return LedgerEntry(self.derive_key("mailbox", mailbox.id, mailbox.uid_validity))

    def build_document_entry(self, name: str, modseq: int) -> LedgerEntry:
        """Return the entry in a ledger for the version of a document at a MODSEQ."""
        return LedgerEntry(self.derive_key("document", name), modseq)

    def is_deleted_since(self, error: errors.AccountNotFoundError, known_ms: int) -> bool:
        """Return whether the cluster lacks this account because of a deletion or a rename.

        `known_ms` is when the source says that the previous account of this name was deleted.
        """
        # Without a later deletion, the recovery has lost the creation of the account.
        # After a wrong date, a later deletion can have an earlier time, so any unknown one counts.
        deleted_ms = int(error.metadata.get("deleted_time_ms", "0"))
        return deleted_ms >= self.created_ms or deleted_ms not in (0, known_ms)


def select_point(
    points: Sequence[DivergencePointRecord], history: int, created_ms: int
) -> DivergencePointRecord:
    """Return the point at which the cluster has left one history of an account, or an empty one."""
    for each in points:
        if each.previous_history <= history < each.history and each.created_ms == created_ms:
            return each
    return DivergencePointRecord()


@dataclass(slots=True)
class LostMailComparison:
    """How the messages of an old account relate to a live account. Messages are given by number."""

    ledger: RestoreLedger = field(default_factory=RestoreLedger)
    # The messages that did not survive the recovery, whether they are missing or not.
    lost: dict[int, LedgerEntry] = field(default_factory=dict)
    missing: set[int] = field(default_factory=set)
    # These exist in the live account, with the same bytes and the same date.
    present: set[int] = field(default_factory=set)
    deleted: int = 0  # The number of messages that have been expunged since.
    # A message of the live account for each hash of a body.
    live_numbers: dict[bytes, int] = field(default_factory=dict)
    # The numbers of the live account's messages that stand for no message of the old one.
    unmatched: set[int] = field(default_factory=set)
    # The IDs of the lost mailboxes whose creation a client has retried after the recovery.
    repeated_mailboxes: set[str] = field(default_factory=set)


async def find_account(client: AsyncClient, account_id: str) -> Account | None:
    """Return the account that has a name now, if there is one."""
    with suppress(errors.AccountNotFoundError):
        return await client.get_account(account_id, consistency=Consistency.LINEARIZABLE)
    return None


async def find_renamed_account(client: AsyncClient, account_id: str) -> Account | None:
    """Return the account that had a name last, if its rename has left an alias."""
    new_name = await find_new_name(client, account_id)
    return await find_account(client, new_name) if new_name else None


async def compare_account(
    client: AsyncClient,
    nodes: BackupNodeClient,
    old: OldAccount,
    messages: Iterable[OldMessage],
    live: Account | None,
) -> LostMailComparison:
    """Compare the messages of an old account with a live account, or with none."""
    comparison = LostMailComparison()
    contents: Sequence[MessageContent] = ()
    if live is not None:
        # The ledger is read first, so that a concurrent restore makes the next write to it fail.
        if nodes.map.feature_level >= feature_levels.DOCUMENTS:
            guarded = client.for_incarnation(live.account_id, live.incarnation)
            comparison.ledger = await RestoreLedger.read(guarded, live.account_id)
        contents = await nodes.fetch_contents(live.account_id) or ()
    is_same = live is not None and old.is_same(live)
    _MessageComparer(old, contents, comparison, is_same=is_same).compare(messages)
    return comparison


class _MessageComparer:
    """Assigns each message of a live account to at most one message of an old account."""

    def __init__(
        self,
        old: OldAccount,
        contents: Sequence[MessageContent],
        comparison: LostMailComparison,
        *,
        is_same: bool,
    ) -> None:
        self._old = old
        self._comparison = comparison
        self._is_same = is_same
        self._unassigned = {each.message: each for each in contents}
        comparison.live_numbers = {
            each.sha256: each.message for each in contents if not each.expunged
        }

    def compare(self, messages: Iterable[OldMessage]) -> None:
        comparison = self._comparison
        settled: list[OldMessage] = []
        unsettled: list[OldMessage] = []
        for message in messages:
            if self._assign_by_number(message):
                continue
            if self._old.has_survived(message):
                if self._is_same:
                    comparison.deleted += 1
                else:
                    settled.append(message)
                continue
            version = self._old.build_entry(message)
            all_versions = LedgerEntry(version.key)
            if version not in comparison.ledger:
                unsettled.append(message)
                comparison.lost[message.message] = all_versions
                continue
            settled.append(message)
            # Otherwise the old site has expunged it, and may have undeleted it afterwards.
            if all_versions in comparison.ledger:
                comparison.lost[message.message] = all_versions
        # Identical messages are counted, and those that need no restore take their copies first.
        rest = self._assign_by_date([*settled, *unsettled])
        comparison.unmatched = {e.message for e in self._unassigned.values() if not e.expunged}
        unsettled_numbers = {each.message for each in unsettled}
        by_hash = Counter(each.sha256 for each in self._unassigned.values())
        for message in rest:
            if by_hash[message.sha256]:
                by_hash[message.sha256] -= 1
            elif message.message in unsettled_numbers:
                comparison.missing.add(message.message)
            else:
                comparison.deleted += 1

    def _assign_by_number(self, message: OldMessage) -> bool:
        content = self._unassigned.get(message.message)
        if not self._is_same or content is None or content.sha256 != message.sha256:
            return False
        self._assign(message, content)
        return True

    def _assign_by_date(self, messages: Iterable[OldMessage]) -> list[OldMessage]:
        """Assign the live messages with the same bytes and date, and return the other messages."""
        candidates: dict[tuple[bytes, int], list[MessageContent]] = {}
        for each in reversed(self._unassigned.values()):
            candidates.setdefault((each.sha256, each.internal_time_ms), []).append(each)
        rest = []
        for message in messages:
            if identical := candidates.get((message.sha256, message.internal_time_ms)):
                self._assign(message, identical.pop())
            else:
                rest.append(message)
        return rest

    def _assign(self, message: OldMessage, content: MessageContent) -> None:
        del self._unassigned[content.message]
        if content.expunged:
            self._comparison.deleted += 1
        else:
            self._comparison.present.add(message.message)
