"""Keeps lost mail from the grantees who could not read it before a forced recovery.

A recovery also loses revocations, and a name may belong to another mailbox afterwards. A grant has
no MODSEQ, so it counts as made after the recovery only if the lost changes cannot have revoked it.
A grantee that may stand for more readers than before counts as one whose grants were revoked.
"""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, Self

from mailraft.accounts.shares import names
from mailraft.client import AsyncClient, Consistency
from mailraft.client.calls import INBOX_ID
from mailraft.cluster.backup.restoring.account import AccountSnapshot
from mailraft.cluster.backup.restoring.comparison import OldAccount
from mailraft.cluster.backup.restoring.old_grantees import OldGrantees
from mailraft.cluster.errors import ClusterError
from mailraft.internal.v1 import record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.rights.grants import list_grants
from mailraft.v1.mailbox_pb2 import Mailbox
from mailraft.v1.rights_pb2 import Grant
from mailraft.wire import tokens
from mailraft.wire.limits import PAGE_SIZE_MAX

_WHOLE_ACCOUNT: Final = ""
# With the right a, grantees can give themselves the right r.
_READING_RIGHTS: Final = frozenset("ra")


class LostRevocationError(ClusterError):
    """A grant would expose mail that its grantee could not read before."""

    reason = "LOST_REVOCATION"


class ReaderComparison:
    """Who could read the mailboxes of an old account, and who can read those of its successor."""

    def __init__(self, snapshot: AccountSnapshot, old: OldAccount, grants: Sequence[Grant]) -> None:
        self._snapshot = snapshot
        self._old = old
        self._grants = grants
        self._readers = _group_readers(grants)
        old_grants = list_grants(snapshot.shard.view, snapshot.account_id) if grants else []
        self._old_readers = _group_readers(old_grants)
        self._widened: dict[names.GranteeKey, str] = {}  # Each has the reason for its new readers.
        # The surviving mailboxes that may have lost a revocation, with their current message IDs.
        self.exposed: dict[str, set[str]] = {}

    @classmethod
    async def read(
        cls,
        client: AsyncClient,
        snapshot: AccountSnapshot,
        old: OldAccount,
        current: Sequence[Mailbox] | None,
        grantees: OldGrantees,
    ) -> Self:
        """Compare the grants. `current` is None if a restore has created the live account."""
        name = old.account_id
        grants = await client.list_rights(name, consistency=Consistency.LINEARIZABLE)
        comparison = cls(snapshot, old, grants)
        await comparison._exclude_widened(grantees)
        existing = {(each.id, each.uid_validity) for each in current or ()}
        for record in snapshot.mailboxes:
            mailbox_id = tokens.format_mailbox_id(record.mailbox)
            has_survived = mailbox_id == INBOX_ID or (mailbox_id, record.uid_validity) in existing
            # Every change of a mailbox's grants sets its object MODSEQ.
            is_changed = record.object_modseq > old.point.modseq
            is_changed |= bool(comparison.list_reasons(mailbox_id))
            if has_survived and is_changed and comparison.has_new_readers(mailbox_id, mailbox_id):
                messages = client.iter_messages(name, mailbox_id, page_size=PAGE_SIZE_MAX)
                comparison.exposed[mailbox_id] = {each.id async for each in messages}
        return comparison

    def has_new_readers(self, old_id: str, live_id: str) -> bool:
        """Return whether a live mailbox is shared with someone who could not read an old one."""
        return not self._readers[live_id] <= self._collect_old_readers(old_id)

    def list_reasons(self, mailbox_id: str) -> list[str]:
        """Return why the grantees of a mailbox may stand for more readers than before."""
        return sorted(self._widened[e] for e in self._readers[mailbox_id] & self._widened.keys())

    def check_account_grants(self, numbers: Iterable[int]) -> None:
        """Raise LostRevocationError if a grant for the whole account would expose a message."""
        readers = self._readers[_WHOLE_ACCOUNT] - self._old_readers[_WHOLE_ACCOUNT]
        if readers and not self._may_have_changed_grants():
            readers &= self._widened.keys()
        if not readers:
            return
        excluded: set[names.GranteeKey] = set()
        for number in numbers:
            memberships = self._snapshot.read_message(number).memberships
            mailbox_ids = [tokens.format_mailbox_id(each.mailbox) for each in memberships]
            excluded |= readers.difference(*map(self._collect_old_readers, mailbox_ids))
        if not excluded:
            return
        grantees = {
            names.format_identifier(each.grantee)
            for each in self._grants
            if names.get_grantee_key(each.grantee) in excluded
        }
        commands = (
            shlex.join(["mailraft", "share", "revoke", self._old.account_id, each])
            for each in sorted(grantees)
        )
        reasons = "".join(f" ({each})" for each in self.list_reasons(_WHOLE_ACCOUNT))
        raise LostRevocationError(
            f"the lost mail was not restored, because {', '.join(sorted(grantees))} can read the "
            f"whole account but could not read that mail{reasons}; first run: "
            f"{'; '.join(commands)}",
            "then repeat the restore, and grant again what the owner still wants to share",
        )

    async def _exclude_widened(self, grantees: OldGrantees) -> None:
        old_keys = set[names.GranteeKey]().union(*self._old_readers.values())
        for grant in self._grants:
            key = names.get_grantee_key(grant.grantee)
            if key not in old_keys:
                continue
            if reason := await grantees.explain_new_readers(grant.grantee, self._snapshot.shard):
                self._widened[key] = reason
        for readers in self._old_readers.values():
            readers.difference_update(self._widened)

    def _collect_old_readers(self, mailbox_id: str) -> set[names.GranteeKey]:
        return self._old_readers[mailbox_id] | self._old_readers[_WHOLE_ACCOUNT]

    def _may_have_changed_grants(self) -> bool:
        """Return False if the change log proves that the lost changes have revoked nothing."""
        since = self._old.point.modseq
        if not since or self._snapshot.record.trimmed_modseq > since:
            return True
        prefix = account_key_prefix(self._old.account_id)
        end = keys.change(prefix, self._snapshot.record.modseq + 1)
        for _, value in self._snapshot.shard.view.scan(keys.change(prefix, since + 1), end):
            changes = record_pb2.ChangeRecord.FromString(value).changes
            if any(each.object == record_pb2.OBJECT_KIND_ACCOUNT for each in changes):
                return True
        return False


def _group_readers(grants: Iterable[Grant]) -> defaultdict[str, set[names.GranteeKey]]:
    readers = defaultdict[str, set[names.GranteeKey]](set)
    for each in grants:
        if _READING_RIGHTS.intersection(each.rights):
            readers[each.mailbox_id].add(names.get_grantee_key(each.grantee))
    return readers
