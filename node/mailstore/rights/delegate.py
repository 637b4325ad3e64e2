"""The effective rights of a delegate in one account.

A check costs one lookup each for the account, the user, `anyone` and every group, and none without
a principal.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import reduce
from operator import and_, or_

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.errors import MailstoreError, mailbox_not_found_error
from mailraft.v1 import error_pb2
from mailraft.wire import documents, rights
from mailraft.wire.data_kinds import DataKind, DelegateAccess
from mailraft.wire.name_search import TEAM_ATTRIBUTE

WHOLE_ACCOUNT = 0  # This is also the parent of the top-level mailboxes.


@dataclass(frozen=True, slots=True)
class Delegate:
    """The rights of a delegate at one state of an account. It does not refer to the view."""

    grantee_id: bytes  # This identifies the delegate's own account.
    records: tuple[record_pb2.GranteeRecord, ...] = ()

    @classmethod
    def load(cls, view: View, prefix: bytes, grantee_ids: Sequence[bytes]) -> Delegate:
        """Read the effective rights of some grantees, who have none in a disabled team mailbox.

        The shares of a disabled user stay valid, so that colleagues can take over the mail.
        """
        account = record_pb2.AccountRecord.FromString(view.get(keys.account_record(prefix)) or b"")
        if account.disabled and any(each.key == TEAM_ATTRIBUTE for each in account.attributes):
            return cls(grantee_ids[0])
        return cls.load_granted(view, prefix, grantee_ids)

    @classmethod
    def load_granted(cls, view: View, prefix: bytes, grantee_ids: Sequence[bytes]) -> Delegate:
        """Read the rights of some grantees, of which the first is the delegate's own account."""
        rows = view.get_many([keys.grantee(prefix, each) for each in grantee_ids])
        return cls(grantee_ids[0], (*map(record_pb2.GranteeRecord.FromString, filter(None, rows)),))

    @property
    def reads_everything(self) -> bool:
        """Whether the delegate may read every present and future mailbox of the account."""
        return self.has(WHOLE_ACCOUNT, rights.READ)

    @property
    def reads_anything(self) -> bool:
        return bool(self.unite_rights() & rights.READ)

    def list_readable_mailboxes(self) -> frozenset[int]:
        """Return the mailboxes that a delegate without `reads_everything` may read."""
        return frozenset(
            mailbox
            for record in self.records
            for mailbox, mask in zip(record.mailboxes, record.rights, strict=True)
            if mask & rights.READ
        )

    def get_rights(self, mailbox: int) -> int:
        """Return the rights in a mailbox, which include those in the whole account."""
        mask = 0
        for record in self.records:
            mask |= get_granted(record, WHOLE_ACCOUNT) | get_granted(record, mailbox)
        return mask

    def get_common_rights(self, mailboxes: Iterable[int]) -> int:
        """Return the rights that the delegate has in every one of some mailboxes."""
        return reduce(and_, map(self.get_rights, mailboxes), rights.ALL)

    def get_message_rights(self, message: record_pb2.MessageRecord) -> int:
        """Return the rights that the delegate has in every mailbox of a message."""
        return self.get_common_rights(each.mailbox for each in message.memberships)

    def unite_rights(self) -> int:
        """Return the rights that the delegate has anywhere in the account."""
        return reduce(or_, {mask for record in self.records for mask in record.rights[:]}, 0)

    def has(self, mailbox: int, needed: int) -> bool:
        return self.get_rights(mailbox) & needed == needed

    def can_see(self, mailbox: int) -> bool:
        return bool(self.get_rights(mailbox) & rights.REVEALING)

    def can_read(self, message: record_pb2.MessageRecord) -> bool:
        return any(self.has(each.mailbox, rights.READ) for each in message.memberships)

    def require(self, mailbox: int, needed: int = 0) -> None:
        """Raise MAILBOX_NOT_FOUND if a mailbox is hidden, or RIGHTS_MISSING without the rights."""
        if mailbox != WHOLE_ACCOUNT and not self.can_see(mailbox):
            raise hidden_mailbox_error()
        if missing := needed & ~self.get_rights(mailbox):
            scope = "the whole account" if mailbox == WHOLE_ACCOUNT else "this mailbox"
            raise rights_missing_error(
                f'the principal lacks the rights "{rights.format_letters(missing)}" in {scope}'
            )

    def require_any_grant(self) -> None:
        if not self.records:
            raise rights_missing_error("the principal has no rights in this account")

    def require_documents(self, kinds: Iterable[DataKind]) -> None:
        """Raise RIGHTS_MISSING unless the delegate may read and change documents of some kinds."""
        # A Sieve script can forward all future mail.
        self.require(WHOLE_ACCOUNT, rights.ADMINISTER)
        if not all(each.delegate_access is DelegateAccess.ADMINISTER for each in kinds):
            raise owner_only_error(f"use documents outside {documents.SIEVE_MEMORY.prefix}")

    def require_blob(self, view: View, prefix: bytes, index: int, ordinal: int) -> None:
        """Raise BLOB_NOT_FOUND unless the delegate may name a blob, whose ID is easy to guess."""
        if self.reads_everything:
            return
        blob = record_pb2.BlobRecord.FromString(view.get(keys.blob(index, ordinal)) or b"")
        stored = view.get(keys.upload(prefix, blob.upload_id)) if blob.upload_id else None
        if record_pb2.UploadRecord.FromString(stored or b"").uploader != self.grantee_id:
            raise MailstoreError(
                error_pb2.ERROR_REASON_BLOB_NOT_FOUND, "no such blob in this account"
            )


def get_granted(record: record_pb2.GranteeRecord, mailbox: int) -> int:
    """Return the rights of a grantee's grant for exactly this mailbox, or 0 if it has none."""
    mailboxes = record.mailboxes
    position = bisect_left(mailboxes, mailbox)
    is_found = position < len(mailboxes) and mailboxes[position] == mailbox
    return record.rights[position] if is_found else 0


def get_keyword_right(keyword: str) -> int:
    """Return the right that is needed to change a keyword, which must be in lower case."""
    return rights.SEEN if keyword == rules.SEEN else rights.WRITE


def restrict_keywords(mask: int, requested: Iterable[str], before: Iterable[str] = ()) -> list[str]:
    """Return the keywords of a message after those changes that the rights in `mask` allow."""
    return sorted(
        [each for each in requested if mask & get_keyword_right(each)]
        + [each for each in before if not mask & get_keyword_right(each)]
    )


def hidden_mailbox_error() -> MailstoreError:
    """Return the one error that a delegate receives for hidden and for missing mailboxes."""
    return mailbox_not_found_error("no such mailbox")


def rights_missing_error(message: str) -> MailstoreError:
    return MailstoreError(error_pb2.ERROR_REASON_RIGHTS_MISSING, message)


def owner_only_error(action: str) -> MailstoreError:
    return rights_missing_error(f"only the owner of the account may {action}")
