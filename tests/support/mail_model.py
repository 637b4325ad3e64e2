"""A reference model of mailraft's behaviour that executes calls one at a time on dicts.

The model shares only the call types with the real store. Each call runs on a copy of the account,
so a rejected call changes nothing. The model suits a handful of messages: it has no size limits and
does not split large operations into steps.
"""

from __future__ import annotations

import copy
import itertools
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field

import mailbox_driver as d
from upload_model import ModelRejectionError, ModelUploads

INBOX = "1"
UNDELETE_WINDOW_MS = 7 * d.DAY_MS
SEEN = "$seen"

Expected = dict[str, object]  # the expected fields of a call's Done result


@dataclass
class ModelMembership:
    uid: int
    deleted: bool = False
    modseq: int = 0


@dataclass
class ModelMessage:
    id: str
    raw: bytes
    keywords: set[str]
    blob: str = ""  # set if the body came from an upload
    modseq: int = 0
    memberships: dict[str, ModelMembership] = field(default_factory=dict)

    def __deepcopy__(self, _: object) -> ModelMessage:
        """Copy faster than the default, because every call copies the whole account."""
        memberships = {
            number: ModelMembership(membership.uid, membership.deleted, membership.modseq)
            for number, membership in self.memberships.items()  # tidy: a plain dict
        }
        return ModelMessage(
            self.id, self.raw, set(self.keywords), self.blob, self.modseq, memberships
        )


@dataclass
class ModelMailbox:
    id: str
    name: str
    parent: str
    incarnation: int  # unique to each creation of a mailbox
    uid_next: int = 1
    highest_modseq: int = 0


@dataclass
class ExpungedMessage:
    mail: ModelMessage
    modseq: int
    expunged_ms: int


@dataclass
class ModelAccount:
    quota_bytes: int
    incarnation: int
    messages: dict[str, ModelMessage] = field(default_factory=dict)
    mailboxes: dict[str, ModelMailbox] = field(default_factory=dict)
    kept: dict[str, ExpungedMessage] = field(default_factory=dict)
    uploads: ModelUploads = field(default_factory=ModelUploads)
    modseq: int = 0
    next_message: int = 1
    next_mailbox: int = 1
    changed: bool = False

    def now(self) -> int:
        """Mark the account as changed and return the MODSEQ of the current command."""
        self.changed = True
        return self.modseq + 1

    def get_mailbox(self, number: str) -> ModelMailbox:
        if number not in self.mailboxes:
            raise ModelRejectionError("MAILBOX_NOT_FOUND")
        return self.mailboxes[number]

    def listed(self, mailbox: str) -> list[ModelMessage]:
        there = (
            mail for mail in self.messages.values() if mailbox in mail.memberships
        )  # tidy: a plain dict
        return sorted(there, key=lambda mail: mail.memberships[mailbox].uid)

    def used_bytes(self) -> int:
        return sum(len(mail.raw) for mail in self.messages.values())  # tidy: a plain dict

    def kept_bytes(self) -> int:
        return sum(len(row.mail.raw) for row in self.kept.values())  # tidy: a plain dict

    def admit(self, mail: ModelMessage, mailboxes: list[ModelMailbox]) -> None:
        if 0 < self.quota_bytes < self.used_bytes() + len(mail.raw):
            raise ModelRejectionError("OVER_QUOTA")
        self.messages[mail.id] = mail
        mail.modseq = self.now()
        for mailbox in mailboxes:
            self.join(mail, mailbox)

    def uploaded(self, blob: str) -> bytes:
        """Return a blob's bytes.

        A blob is valid while its upload is pending or a message uses it.
        """
        raw = self.uploads.get_content(blob)
        if raw is not None:
            return raw
        kept = (row.mail for row in self.kept.values())  # tidy: a plain dict
        for mail in (*self.messages.values(), *kept):  # tidy: a plain dict
            if mail.blob == blob:
                return mail.raw
        raise ModelRejectionError("BLOB_NOT_FOUND")

    def add(
        self, raw: bytes, mailboxes: tuple[str, ...], keywords: tuple[str, ...], blob: str = ""
    ) -> ModelMessage:
        if "b a d" in keywords:
            raise ModelRejectionError("BAD_FIELD")
        found = [self.get_mailbox(number) for number in dict.fromkeys(mailboxes or (INBOX,))]
        mail = ModelMessage(str(self.next_message), raw, {word.lower() for word in keywords}, blob)
        self.admit(mail, found)
        self.next_message += 1
        self.uploads.release(blob)
        return mail

    def join(self, mail: ModelMessage, mailbox: ModelMailbox) -> None:
        mail.memberships[mailbox.id] = ModelMembership(mailbox.uid_next, modseq=self.now())
        mail.modseq = mailbox.highest_modseq = self.now()
        mailbox.uid_next += 1

    def leave(self, mail: ModelMessage, number: str) -> None:
        del mail.memberships[number]
        mail.modseq = self.now()
        if number in self.mailboxes:
            self.mailboxes[number].highest_modseq = self.now()

    def touch(self, mail: ModelMessage, number: str) -> None:
        mail.modseq = mail.memberships[number].modseq = self.now()
        self.mailboxes[number].highest_modseq = self.now()

    def destroy(
        self, mail: ModelMessage, now_ms: int, memberships: dict[str, ModelMembership]
    ) -> None:
        del self.messages[mail.id]
        mail.memberships = memberships
        if not 0 < self.quota_bytes < self.kept_bytes() + len(mail.raw):
            self.kept[mail.id] = ExpungedMessage(mail, self.now(), now_ms)

    def remove_from_mailboxes(self, mail: ModelMessage, numbers: list[str], now_ms: int) -> bool:
        memberships = dict(mail.memberships)
        for number in numbers:
            self.leave(mail, number)
        if not mail.memberships:
            self.destroy(mail, now_ms, memberships)
        return not mail.memberships or mail.id not in self.messages


class MailModel:
    """The model of all accounts. Call `begin()` before each batch of calls."""

    def __init__(self) -> None:
        self.accounts: dict[str, ModelAccount] = {}
        self.deleted_accounts: dict[
            str, ModelAccount
        ] = {}  # the last incarnation of each deleted account
        self.now_ms = d.START_MS
        self._incarnations = itertools.count(1)
        self._batch_incarnations: dict[tuple[str, str], int] = {}

    def begin(self) -> None:
        """Record each mailbox's incarnation; the batch's UIDs refer to this UIDVALIDITY."""
        self._batch_incarnations = {
            (name, mailbox.id): mailbox.incarnation
            for name, account in self.accounts.items()  # tidy: a plain dict
            for mailbox in account.mailboxes.values()  # tidy: a plain dict
        }
        for account in self.accounts.values():  # tidy: a plain dict
            for row in list(account.kept.values()):  # tidy: a plain dict
                if row.expunged_ms + UNDELETE_WINDOW_MS <= self.now_ms:
                    row.mail.id += " expired"  # an expired message still counts until it is purged

    def purge_expired(self) -> None:
        """Purge the messages that can no longer be undeleted, and the expired uploads."""
        for account in self.accounts.values():  # tidy: a plain dict
            for number in [n for n in account.kept if account.kept[n].mail.id.endswith("expired")]:
                del account.kept[number]
            account.uploads.expire(self.now_ms)

    def run(self, call: d.Call, to: d.CallRecipient | None = None) -> Expected | str:
        """Run a call, or one recipient of a delivery; return the expected fields or error
        reason.
        """
        try:
            return self._execute(call, to)
        except ModelRejectionError as refused:
            return str(refused)

    def _execute(self, call: d.Call, to: d.CallRecipient | None) -> Expected:
        name = to.account if to is not None else call.account  # type: ignore[union-attr]
        if isinstance(call, d.CreateAccount):
            return self._create(call)
        if name not in self.accounts:
            raise ModelRejectionError("ACCOUNT_NOT_FOUND")
        if isinstance(call, d.DeleteAccount):
            if self.accounts[name].messages and not call.force:
                raise ModelRejectionError("ACCOUNT_NOT_EMPTY")
            self.deleted_accounts[name] = self.accounts.pop(name)
            return {}
        trial = copy.deepcopy(self.accounts[name])
        trial.changed = False
        expected = self._run(trial, call, to)
        trial.modseq += trial.changed
        self.accounts[name] = trial
        return expected

    def _create(self, call: d.CreateAccount) -> Expected:
        if call.account in self.accounts:
            raise ModelRejectionError("ACCOUNT_EXISTS")
        account = ModelAccount(call.quota_bytes, next(self._incarnations))
        if call.account in self.deleted_accounts:
            account.next_message = self.deleted_accounts[call.account].next_message
        self._make_mailbox(account, "INBOX", "")
        account.modseq = 1
        self.accounts[call.account] = account
        return {}

    def _make_mailbox(self, account: ModelAccount, name: str, parent: str) -> ModelMailbox:
        number = str(account.next_mailbox)
        mailbox = ModelMailbox(
            number, name, parent, next(self._incarnations), highest_modseq=account.now()
        )
        account.next_mailbox += 1
        account.mailboxes[number] = mailbox
        return mailbox

    def _run(self, account: ModelAccount, call: d.Call, to: d.CallRecipient | None) -> Expected:
        match call:
            case d.SetQuota():
                account.quota_bytes = call.quota_bytes
                account.now()
            case d.Deliver():
                assert to is not None
                account.add(call.raw, to.mailboxes, to.keywords)
            case d.Append():
                for item in call.items:
                    raw = account.uploaded(item.blob) if item.blob else item.raw
                    account.add(raw, item.mailboxes, item.keywords, item.blob)
            case d.BeginUpload() | d.UploadPart() | d.DropUpload() | d.Upload():
                quota = account.quota_bytes or sys.maxsize
                return account.uploads.run(call, quota - account.used_bytes(), self.now_ms)
            case d.CreateMailbox():
                if call.parent:
                    account.get_mailbox(call.parent)
                _check_sibling(account, call.name, call.parent)
                return {"mailbox": self._make_mailbox(account, call.name, call.parent).id}
            case d.UpdateMailbox():
                return _update_mailbox(account, call)
            case d.DeleteMailbox():
                return _delete_mailbox(account, call, self.now_ms)
            case d.Undelete():
                return _undelete(account, call)
            case d.ModifyKeywords() | d.UpdateMemberships() | d.Move() | d.Copy() | d.Expunge():
                return self._change(account, call)
            case _:
                raise AssertionError(call)
        return {}

    def _change(
        self,
        account: ModelAccount,
        call: d.ModifyKeywords | d.UpdateMemberships | d.Move | d.Copy | d.Expunge,
    ) -> Expected:
        match call:
            case d.Move() | d.Copy():
                account.get_mailbox(call.target)
            case d.UpdateMemberships():
                for number in (*call.add, *call.remove, *(mark for mark, _ in call.deleted)):
                    account.get_mailbox(number)
                if set(call.add) & set(call.remove):
                    raise ModelRejectionError("BAD_FIELD")
            case _:
                pass
        selected, missing = self._select(account, call.account, call.selector)
        match call:
            case d.ModifyKeywords():
                return _modify(account, call, selected, missing)
            case d.UpdateMemberships():
                return _memberships(account, call, selected, missing)
            case d.Move():
                return _move(account, call, selected, missing)
            case d.Copy():
                return _copy(account, call, selected, missing)
            case d.Expunge():
                return _expunge(account, call, selected, missing, self.now_ms)

    def _select(
        self, account: ModelAccount, name: str, selector: d.Selector
    ) -> tuple[list[ModelMessage], tuple[str, ...]]:
        if not selector.mailbox:
            selected = [
                account.messages[number] for number in selector.ids if number in account.messages
            ]
            return selected, tuple(
                number for number in selector.ids if number not in account.messages
            )
        mailbox = account.get_mailbox(selector.mailbox)
        if self._batch_incarnations.get((name, mailbox.id)) != mailbox.incarnation:
            raise ModelRejectionError("UID_VALIDITY_MISMATCH")
        messages = account.listed(mailbox.id)
        return [
            mail
            for mail in messages
            if any(
                first <= mail.memberships[mailbox.id].uid <= last for first, last in selector.uids
            )
        ], ()


def _check_sibling(account: ModelAccount, name: str, parent: str) -> None:
    if any(
        (b.name, b.parent) == (name, parent) for b in account.mailboxes.values()
    ):  # tidy: a plain dict
        raise ModelRejectionError("MAILBOX_EXISTS")


def _iter_ancestors(account: ModelAccount, number: str) -> Iterator[str]:
    while number:
        yield number
        number = account.get_mailbox(number).parent


def _update_mailbox(account: ModelAccount, call: d.UpdateMailbox) -> Expected:
    mailbox = account.get_mailbox(call.mailbox)
    name = mailbox.name if call.name is None else call.name
    parent = mailbox.parent if call.parent is None else call.parent
    if (name, parent) != (mailbox.name, mailbox.parent):
        if mailbox.id in _iter_ancestors(account, parent):
            raise ModelRejectionError("BAD_FIELD")
        _check_sibling(account, name, parent)
    mailbox.name, mailbox.parent = name, parent
    account.now()
    return {}


def _delete_mailbox(account: ModelAccount, call: d.DeleteMailbox, now_ms: int) -> Expected:
    mailbox = account.get_mailbox(call.mailbox)
    if mailbox.id == INBOX:
        raise ModelRejectionError("BAD_FIELD")
    if any(
        other.parent == mailbox.id for other in account.mailboxes.values()
    ):  # tidy: a plain dict
        raise ModelRejectionError("MAILBOX_HAS_CHILDREN")
    messages = account.listed(mailbox.id)
    if messages and not call.force:
        raise ModelRejectionError("MAILBOX_NOT_EMPTY")
    for mail in messages:
        account.remove_from_mailboxes(mail, [mailbox.id], now_ms)
    del account.mailboxes[mailbox.id]
    account.now()
    return {}


def _modify(
    account: ModelAccount,
    call: d.ModifyKeywords,
    selected: list[ModelMessage],
    missing: tuple[str, ...],
) -> Expected:
    mailbox = call.selector.mailbox
    changed, modified = [], []
    for mail in selected:
        current_modseq = mail.memberships[mailbox].modseq if mailbox else mail.modseq
        if call.unchanged_since is not None and current_modseq > call.unchanged_since:
            modified.append(mail.id)
            continue
        keywords = {word.lower() for word in call.add} | (mail.keywords - set(call.remove))
        if call.replace is not None:
            keywords = {word.lower() for word in call.replace}
        if keywords != mail.keywords:
            mail.keywords = keywords
            for number in mail.memberships:
                account.touch(mail, number)
        if call.deleted is not None and mail.memberships[mailbox].deleted != call.deleted:
            mail.memberships[mailbox].deleted = call.deleted
            account.touch(mail, mailbox)
        modseq = mail.memberships[mailbox].modseq if mailbox else mail.modseq
        deleted = bool(mailbox) and mail.memberships[mailbox].deleted
        changed.append(d.ChangeResult(mail.id, modseq, tuple(sorted(mail.keywords)), deleted))
    return {"changed": tuple(changed), "modified": tuple(modified), "missing": missing}


def _memberships(
    account: ModelAccount,
    call: d.UpdateMemberships,
    selected: list[ModelMessage],
    missing: tuple[str, ...],
) -> Expected:
    modified = []
    for mail in selected:
        mailbox = call.selector.mailbox
        current_modseq = mail.memberships[mailbox].modseq if mailbox else mail.modseq
        if call.unchanged_since is not None and current_modseq > call.unchanged_since:
            modified.append(mail.id)
            continue
        if not set(mail.memberships) - set(call.remove) | set(call.add):
            raise ModelRejectionError("LAST_MEMBERSHIP")
        for number in [number for number in mail.memberships if number in call.remove]:
            account.leave(mail, number)
        for number in dict.fromkeys(call.add):
            if number not in mail.memberships:
                account.join(mail, account.get_mailbox(number))
        for number, deleted in dict(call.deleted).items():  # tidy: a plain dict
            if number in mail.memberships and mail.memberships[number].deleted != deleted:
                mail.memberships[number].deleted = deleted
                account.touch(mail, number)
    return {"modified": tuple(modified), "missing": missing}


def _move(
    account: ModelAccount, call: d.Move, selected: list[ModelMessage], missing: tuple[str, ...]
) -> Expected:
    source, target = call.selector.mailbox or call.source, account.get_mailbox(call.target)
    account.get_mailbox(source)
    not_in_source = tuple(mail.id for mail in selected if source not in mail.memberships)
    in_source = [mail for mail in selected if source in mail.memberships]
    mapped = []
    for mail in sorted(in_source, key=lambda mail: mail.memberships[source].uid):
        uid = mail.memberships[source].uid
        if source != target.id:
            account.leave(mail, source)
            if target.id not in mail.memberships:
                account.join(mail, target)
        mapped.append((mail.id, uid, mail.memberships[target.id].uid))
    return {"missing": (*missing, *not_in_source), "mapped": tuple(mapped)}


def _copy(
    account: ModelAccount, call: d.Copy, selected: list[ModelMessage], missing: tuple[str, ...]
) -> Expected:
    target = account.get_mailbox(call.target)
    mapped = []
    for mail in selected:
        uid = mail.memberships[call.selector.mailbox].uid if call.selector.mailbox else 0
        one = mail
        if call.duplicate:
            one = account.add(mail.raw, (target.id,), tuple(mail.keywords), mail.blob)
        elif target.id not in mail.memberships:
            account.join(mail, target)
        mapped.append((mail.id, uid, one.memberships[target.id].uid))
    return {"missing": missing, "mapped": tuple(mapped)}


def _expunge(
    account: ModelAccount,
    call: d.Expunge,
    selected: list[ModelMessage],
    missing: tuple[str, ...],
    now_ms: int,
) -> Expected:
    mailbox, destroyed = call.selector.mailbox, []
    for mail in selected:
        if call.only_deleted and not mail.memberships[mailbox].deleted:
            continue
        if account.remove_from_mailboxes(
            mail, [mailbox] if mailbox else list(mail.memberships), now_ms
        ):
            destroyed.append(mail.id)
    return {"destroyed": tuple(destroyed), "missing": missing}


def _undelete(account: ModelAccount, call: d.Undelete) -> Expected:
    target = [account.get_mailbox(call.target)] if call.target else []
    expunged_by_id = {row.mail.id: row for row in account.kept.values()}  # tidy: a plain dict
    if call.ids:
        rows = [
            expunged_by_id[number] for number in dict.fromkeys(call.ids) if number in expunged_by_id
        ]
    else:
        rows = [
            row
            for row in expunged_by_id.values()  # tidy: a plain dict
            if not row.mail.id.endswith("expired")
            and row.expunged_ms >= call.since_ms
            and (not call.mailbox or call.mailbox in row.mail.memberships)
        ]
        rows.sort(key=lambda row: (row.modseq, int(row.mail.id)), reverse=True)
    restored = []
    for row in rows:
        previous_mailboxes = [
            account.mailboxes[number]
            for number in row.mail.memberships
            if number in account.mailboxes
        ]
        row.mail.memberships = {}
        account.admit(row.mail, target or previous_mailboxes or [account.get_mailbox(INBOX)])
        del account.kept[row.mail.id]
        restored.append(row.mail.id)
    missing = tuple(number for number in dict.fromkeys(call.ids) if number not in expunged_by_id)
    return {"restored": tuple(restored), "missing": missing}
