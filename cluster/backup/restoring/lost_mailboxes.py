"""Names the lost changes of an account's mailboxes, and of the grants on them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from mailraft.accounts.shares import names
from mailraft.client import paths
from mailraft.client.calls import INBOX_ID
from mailraft.cluster.backup.restoring.lost_changes import (
    AccountVersions,
    ChangeStatus,
    Evidence,
    LostChange,
    describe_change,
)
from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore.rights.grants import to_grant
from mailraft.node.services.convert import to_mailbox
from mailraft.v1.mailbox_pb2 import Mailbox
from mailraft.v1.rights_pb2 import Grant
from mailraft.wire import reserved_attributes, tokens

_WHOLE_ACCOUNT: Final = ""


class MailboxComparison:
    """The mailboxes of an old account, each with the live mailbox that continues it."""

    def __init__(self, versions: AccountVersions, current: Sequence[Mailbox]) -> None:
        self._versions = versions
        self._current = current
        state = command_pb2.AccountState()
        saved = [to_mailbox(each, state) for each in versions.saved.mailboxes]
        self._paths = paths.split_paths(saved)
        self._saved = sorted(saved, key=lambda each: len(self._paths[each.id]))
        self._successors: dict[str, Mailbox] = {}
        self._match()

    def _match(self) -> None:
        by_id = {each.id: each for each in self._current}
        by_place = {(each.parent_id, each.name): each for each in self._current}
        is_comparable = self._versions.is_same
        for each in self._saved:
            same = by_id.get(each.id)
            namesake = by_place.get((self._find_parent_id(each), each.name))
            if same and (each.id == INBOX_ID or (is_comparable and _is_same(each, same))):
                self._successors[each.id] = same
            elif namesake and not (is_comparable and self._has_survived(each)):
                self._successors[each.id] = namesake

    def _find_parent_id(self, saved: Mailbox) -> str:
        """Return the ID of the live parent, or an invalid ID if the cluster lacks the parent."""
        if not saved.parent_id:
            return ""
        parent = self._successors.get(saved.parent_id)
        return "?" if parent is None else parent.id

    def _has_survived(self, mailbox: Mailbox) -> bool:
        return mailbox.created_modseq <= self._versions.old.point.modseq

    def _describe(self, saved: Mailbox) -> str:
        return f"the folder {paths.SEPARATOR.join(self._paths[saved.id])!r}"

    def _weigh(self, saved: Mailbox) -> Evidence:
        live = self._successors.get(saved.id)
        if live is None:
            return Evidence.NOT_LOST if self._has_survived(saved) else Evidence.LOST
        if not self._has_survived(saved) and _get_modseq(live) == live.created_modseq:
            return Evidence.LOST  # Nobody has changed the mailbox that a restore has created.
        return self._versions.weigh(_get_modseq(saved), _get_modseq(live))

    # ---- Mailboxes

    def compare_mailboxes(self) -> Iterator[LostChange]:
        """Count the mailboxes that were created, and name those that were changed or deleted."""
        versions = self._versions
        for saved in self._saved:
            live = self._successors.get(saved.id)
            if live is None:
                is_settled = versions.old.build_mailbox_entry(saved) in versions.ledger
                if not (is_settled or self._has_survived(saved) or saved.id == INBOX_ID):
                    yield LostChange(versions.name, ChangeStatus.REPEATABLE)
            elif _is_same(saved, live) or saved.created_modseq <= versions.base_modseq:
                for event in self._list_differences(saved, live):
                    yield from describe_change(versions.name, event, self._weigh(saved))
        if versions.is_same:
            yield from self._list_deleted()

    def _list_differences(self, saved: Mailbox, live: Mailbox) -> Iterator[str]:
        if (self._find_parent_id(saved), saved.name) != (live.parent_id, live.name):
            new_path = paths.SEPARATOR.join(self._paths[saved.id])
            yield f"the folder {self._format_live_path(live)!r} was renamed to {new_path!r}"
        if saved.subscribed != live.subscribed:
            yield f"{self._describe(saved)} was {'' if saved.subscribed else 'un'}subscribed"
        properties = (
            ("role", saved.role != live.role),
            ("retention", saved.retention != live.retention),
            ("sort order", saved.sort_order != live.sort_order),
            ("metadata", _select_metadata(saved) != _select_metadata(live)),
        )
        for word, differs in properties:
            if differs:
                yield f"the {word} of {self._describe(saved)} was changed"

    def _list_deleted(self) -> Iterator[LostChange]:
        record = self._versions.saved.record
        continued = {each.id for each in self._successors.values()}
        for live in self._current:
            # The source cannot have deleted a mailbox that is newer than its own state.
            if live.id not in continued and live.created_modseq < record.modseq:
                event = f"the folder {self._format_live_path(live)!r} was deleted"
                evidence = self._versions.weigh(record.modseq, live.created_modseq)
                yield from describe_change(self._versions.name, event, evidence)

    def _format_live_path(self, live: Mailbox) -> str:
        return paths.SEPARATOR.join(paths.split_paths(self._current)[live.id])

    # ---- Grants

    def compare_grants(self, grants: Iterable[Grant]) -> Iterator[LostChange]:
        """Name the lost changes of rights. The members of a group are its grantees."""
        versions = self._versions
        saved = _group_rights(
            to_grant(record, mailbox, mask)
            for record in versions.saved.grantees
            for mailbox, mask in zip(record.mailboxes, record.rights, strict=True)
        )
        current = _group_rights(grants)
        evidence = Evidence.UNCERTAIN if versions.has_later_account_change else Evidence.LOST
        if versions.old.point.history and not versions.has_lost_account_change:
            return  # Every change of a grant is also a change of the account.
        rights = (saved.get(_WHOLE_ACCOUNT, {}), current.get(_WHOLE_ACCOUNT, {}))
        yield from self._compare_rights("the whole account", *rights, evidence)
        for each in self._saved:
            live = self._successors.get(each.id)
            rights = (saved.get(each.id, {}), {} if live is None else current.get(live.id, {}))
            yield from self._compare_rights(self._describe(each), *rights, self._weigh_grants(each))

    def _weigh_grants(self, saved: Mailbox) -> Evidence:
        evidence = self._weigh(saved)
        # A restore creates an account without any grants, whatever their MODSEQs.
        if evidence is Evidence.NOT_LOST and not self._versions.old.point.history:
            return Evidence.NOT_LOST if self._versions.is_same else Evidence.UNCERTAIN
        return evidence

    def _compare_rights(
        self, scope: str, saved: dict[str, str], live: dict[str, str], evidence: Evidence
    ) -> Iterator[LostChange]:
        name = self._versions.name
        for grantee in sorted(saved.keys() | live.keys()):
            rights = saved.get(grantee)
            if rights == live.get(grantee):
                continue
            if names.is_group_account(name):
                event = f"{grantee} was {'added to' if rights else 'removed from'} the group"
            elif rights:
                event = f"the rights of {grantee} in {scope} were set to {rights}"
            else:
                event = f"the rights of {grantee} in {scope} were revoked"
            yield from describe_change(name, event, evidence)


def _is_same(saved: Mailbox, live: Mailbox) -> bool:
    return (saved.id, saved.uid_validity) == (live.id, live.uid_validity)


def _get_modseq(mailbox: Mailbox) -> int:
    return tokens.decode_etag(mailbox.etag).modseq


def _select_metadata(mailbox: Mailbox) -> dict[str, str]:
    """Return the attributes of a mailbox, except those that gateways and restores maintain."""
    maintained = (reserved_attributes.KEYWORDS_PREFIX, reserved_attributes.DEFAULT_MAILBOXES)
    return {key: each for key, each in mailbox.attributes.items() if not key.startswith(maintained)}


def _group_rights(grants: Iterable[Grant]) -> dict[str, dict[str, str]]:
    """Return the rights of each grantee as a text, by the ID of the mailbox."""
    rights: dict[str, dict[str, str]] = {}
    for each in grants:
        words = filter(None, (each.rights, "send-as" if each.send_as else ""))
        identifier = names.format_identifier(each.grantee)
        rights.setdefault(each.mailbox_id, {})[identifier] = " and ".join(words)
    return rights
