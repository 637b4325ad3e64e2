"""Limits the events of a Watch subscription to the changes that a delegate may see."""

from __future__ import annotations

from collections.abc import Sequence

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import changes, queries
from mailraft.node.mailstore.rights.delegate import WHOLE_ACCOUNT, Delegate
from mailraft.wire import rights

_ACCOUNT, _MAILBOX = record_pb2.OBJECT_KIND_ACCOUNT, record_pb2.OBJECT_KIND_MAILBOX
_MESSAGE = record_pb2.OBJECT_KIND_MESSAGE
_MAIL_KINDS = frozenset({_MAILBOX, _MESSAGE, changes.THREAD})


class WatchFilter:
    """The rights of one subscription. It raises RIGHTS_MISSING once the delegate has none."""

    def __init__(self, view: View, account_id: str, grantee_ids: Sequence[bytes]) -> None:
        self._account_id, self._grantee_ids = account_id, grantee_ids
        self._delegate = self._load(view)
        account = queries.get_account(view, account_id)
        self._first_modseq, self._mailbox_count = account.modseq, account.mailbox_count

    def apply(
        self, view: View, changed: changes.ChangeSummary, since: int
    ) -> changes.ChangeSummary:
        """Return the visible part of the changes after the MODSEQ `since`."""
        before, delegate = self._delegate, self._load(view)
        self._delegate = delegate
        possible = _MAIL_KINDS | {_ACCOUNT} if changed.kinds is None else changed.kinds
        # A resumed subscription does not know the rights at the state from which it starts.
        is_resumed = since < self._first_modseq
        kinds: set[changes.ObjectKind] = set()
        if delegate != before or (is_resumed and _ACCOUNT in possible):
            kinds |= {_ACCOUNT, _MAILBOX}
        if delegate.reads_everything:
            kinds |= possible & _MAIL_KINDS
        elif changed.mailboxes is None:  # There are too many changes to examine.
            kinds |= {_MAILBOX, _MESSAGE}
        count = queries.get_account(view, self._account_id).mailbox_count
        if delegate.can_see(WHOLE_ACCOUNT) and (is_resumed or count != self._mailbox_count):
            kinds |= possible & {_MAILBOX}  # The summary does not list deleted mailboxes.
        self._mailbox_count = count
        readable = {}
        for number, modseq in (changed.mailboxes or {}).items():
            # A merge of threads logs a mailbox without changing it, and hidden mail can cause one.
            if not (
                delegate.reads_everything
                or modseq > since
                or self._was_updated(view, number, since)
            ):
                continue
            if delegate.has(number, rights.READ):
                readable[number] = modseq
                kinds |= {_MAILBOX, _MESSAGE} & possible if modseq > since else {_MAILBOX}
            elif delegate.can_see(number) and self._was_updated(view, number, since):
                kinds.add(_MAILBOX)
        return changes.ChangeSummary(changed.modseq, frozenset(kinds), readable)

    def _was_updated(self, view: View, mailbox: int, since: int) -> bool:
        return queries.get_mailbox(view, self._account_id, mailbox).object_modseq > since

    def _load(self, view: View) -> Delegate:
        delegate = Delegate.load(view, account_key_prefix(self._account_id), self._grantee_ids)
        delegate.require_any_grant()
        return delegate
