"""The SetRights command, and the changes of grants that follow from those of mailboxes."""

from __future__ import annotations

from bisect import bisect_left

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import AccountChange, open_account
from mailraft.node.mailstore.errors import limit_reached_error
from mailraft.node.mailstore.rights import grants
from mailraft.node.mailstore.rights.delegate import WHOLE_ACCOUNT, get_granted
from mailraft.node.mailstore.transaction import CommandContext

# The records of one kind and name, by incarnation.
_Namesakes = dict[str, record_pb2.GranteeRecord]


def set_rights(context: CommandContext, command: command_pb2.SetRights) -> command_pb2.Reply:
    """Apply changes of rights in order. A command that changes nothing takes no MODSEQ."""
    if len(command.changes) > rules.MESSAGES_PER_COMMAND_MAX:
        raise limit_reached_error("changes of rights", rules.MESSAGES_PER_COMMAND_MAX)
    account = open_account(context, command)
    editor, loaded = _GrantEditor(account), dict[bytes, _Namesakes]()
    for change in command.changes:
        if change.mailbox != WHOLE_ACCOUNT:
            account.read_mailbox(change.mailbox)
        name_id = grants.compute_grantee_id(change.kind, change.name)
        if name_id not in loaded:
            rows = grants.scan_grantees(account.txn, account.prefix, name_id)
            loaded[name_id] = {record.incarnation: record for _, record in rows}
        _apply_change(editor, loaded[name_id], change)
    editor.save()
    for number in sorted(editor.changed_mailboxes - {WHOLE_ACCOUNT}):
        account.edit_existing_mailbox(number).object_modseq = account.modseq
        account.record_updated(record_pb2.OBJECT_KIND_MAILBOX, number)
    outcome = command_pb2.RightsOutcome()
    return command_pb2.Reply(format=rules.FORMAT, rights=outcome, state=account.close())


def inherit_grants(account: AccountChange, mailbox: record_pb2.MailboxRecord) -> None:
    """Give a new mailbox the grants of its parent (RFC 4314 section 4)."""
    if mailbox.parent != WHOLE_ACCOUNT:
        editor = _GrantEditor(account)
        for record in editor.read_mailbox_grantees():
            editor.put(record, mailbox.mailbox, get_granted(record, mailbox.parent))
        editor.save()


def delete_grants(account: AccountChange, mailbox: int) -> None:
    """Delete all grants for a mailbox that is being deleted."""
    editor = _GrantEditor(account)
    for record in editor.read_mailbox_grantees():
        editor.put(record, mailbox, 0)
    editor.save()


def has_grants(account: AccountChange, mailbox: int) -> bool:
    """Return whether a mailbox has grants besides those for the whole account."""
    return any(get_granted(each, mailbox) for each in _GrantEditor(account).read_mailbox_grantees())


def _apply_change(
    editor: _GrantEditor, namesakes: _Namesakes, change: command_pb2.GrantChange
) -> None:
    if change.add and change.incarnation not in namesakes:
        namesakes[change.incarnation] = record_pb2.GranteeRecord(
            format=rules.FORMAT,
            kind=change.kind,
            name=change.name,
            incarnation=change.incarnation,
            is_unlisted=change.is_unlisted,
        )
    if change.add and not change.is_unlisted:
        editor.mark_listed(namesakes[change.incarnation])
    for incarnation in sorted(namesakes):
        record = namesakes[incarnation]
        mask = get_granted(record, change.mailbox) & ~change.remove | change.add
        is_replaced = change.add and incarnation != change.incarnation
        editor.put(record, change.mailbox, 0 if is_replaced else mask)


class _GrantEditor:
    """Collects the changes that one command makes to grants, and keeps their summary exact."""

    def __init__(self, account: AccountChange) -> None:
        self._account, self._summary = account, grants.read_summary(account.txn, account.prefix)
        self._changed: dict[bytes, record_pb2.GranteeRecord] = {}
        self.changed_mailboxes: set[int] = set()

    def read_mailbox_grantees(self) -> list[record_pb2.GranteeRecord]:
        account, grantee_ids = self._account, self._summary.mailbox_grantee_ids
        rows = account.txn.get_many([keys.grantee(account.prefix, each) for each in grantee_ids])
        return [record_pb2.GranteeRecord.FromString(each) for each in rows if each]

    def put(self, record: record_pb2.GranteeRecord, mailbox: int, mask: int) -> None:
        """Replace the grant for a mailbox in a record. A mask of 0 deletes the grant."""
        before = get_granted(record, mailbox)
        if mask == before:
            return
        position = bisect_left(record.mailboxes, mailbox)
        if before:
            del record.mailboxes[position], record.rights[position]
        if mask:
            record.mailboxes.insert(position, mailbox)
            record.rights.insert(position, mask)
        self._summary.grants += bool(mask) - bool(before)
        self._record_change(record)
        self.changed_mailboxes.add(mailbox)

    def mark_listed(self, record: record_pb2.GranteeRecord) -> None:
        """Let the nodes store a pointer in the account of a grantee."""
        if record.is_unlisted:
            record.is_unlisted = False
            self._record_change(record)

    def _record_change(self, record: record_pb2.GranteeRecord) -> None:
        grantee_id = grants.compute_grantee_id(record.kind, record.name, record.incarnation)
        self._changed[grantee_id] = record

    def save(self) -> None:
        """Write the changed records, or raise LIMIT_REACHED."""
        if not self._changed:
            return
        txn, prefix, summary = self._account.txn, self._account.prefix, self._summary
        grantee_ids = set(summary.mailbox_grantee_ids) - set(self._changed)
        for grantee_id in sorted(self._changed):
            record = self._changed[grantee_id]
            txn.put_all({keys.grantee(prefix, grantee_id): record if record.mailboxes else None})
            if any(record.mailboxes):
                grantee_ids.add(grantee_id)
        if summary.grants > rules.GRANTS_PER_ACCOUNT_MAX:
            raise limit_reached_error("grants per account", rules.GRANTS_PER_ACCOUNT_MAX)
        if len(grantee_ids) > rules.MAILBOX_GRANTEES_MAX:
            raise limit_reached_error("grantees of single mailboxes", rules.MAILBOX_GRANTEES_MAX)
        summary.format, summary.mailbox_grantee_ids[:] = rules.FORMAT, sorted(grantee_ids)
        txn.put_all({keys.grant_summary(prefix): summary if summary.grants else None})
        self._account.record_updated(record_pb2.OBJECT_KIND_ACCOUNT, 0)
