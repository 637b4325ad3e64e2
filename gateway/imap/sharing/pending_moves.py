"""Completes a MOVE between two accounts that was interrupted after it had written its copies.

Each copy is committed together with a queue entry in the target account, which is named after the
original. The command deletes the entry when it has expunged the original. If it does not get that
far, the client's retry or the queue finds the entry.

No failure loses a message, but a duplicate can remain in these cases:

- Before the original is expunged, the user loses a right on the source, either message is moved
  elsewhere, or either account is renamed or restored.
- The source is unavailable for five days.
- Two sessions move the same message at the same time.
- REPLACE, or a MOVE within one shared mailbox, fails because a right is revoked while it runs.
- A COPY is interrupted before it can remove its copies, and the client repeats it.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Container
from contextlib import aclosing, suppress
from dataclasses import asdict, dataclass, replace
from typing import Final

from mailraft.accounts.queue.entries import MOVE_KIND, EntryRef, QueueEntry, build_entry
from mailraft.accounts.retry import write_once
from mailraft.accounts.shares.received import ShareFinder
from mailraft.client import AsyncClient, Consistency, PutDocument, errors
from mailraft.gateway.queue.claim import Claim
from mailraft.gateway.queue.handler import Completion, PermanentError
from mailraft.v1 import common_pb2, message_pb2

DELAY_S: Final = 30.0  # The queue leaves an entry to the running command for this long.
_UID_MAX: Final = 2**32 - 1


@dataclass(frozen=True, slots=True)
class MailboxAddress:
    """The identity of a mailbox among those of all accounts, for as long as its UIDs are valid."""

    account_id: str
    incarnation: str
    mailbox_id: str
    uid_validity: int

    def select(self, *ranges: int) -> common_pb2.UidSet:
        """Return the set with the given flat UID ranges of this mailbox."""
        return common_pb2.UidSet(
            mailbox_id=self.mailbox_id, uid_validity=self.uid_validity, ranges=ranges
        )


def build_ref(source: MailboxAddress, uid: int, target: MailboxAddress) -> EntryRef:
    """Return the location of the entry that records the move of one message."""
    identity = json.dumps([asdict(source), uid, asdict(target)])
    entry_id = hashlib.sha256(identity.encode()).hexdigest()[:32]
    return EntryRef(target.account_id, target.incarnation, MOVE_KIND, entry_id)


@dataclass(frozen=True, slots=True)
class PendingMove:
    """A message that has been copied to another account, and may not have been expunged yet.

    The UID of the copy is not known when the entry is written. It is at least `copy_uid_min`.
    """

    source: MailboxAddress
    uid: int
    target: MailboxAddress
    copy_uid_min: int
    size_bytes: int
    sha256: str
    user_id: str
    user_incarnation: str

    def build_entry(self, replaced_etag: str | None) -> PutDocument:
        """Return the change that writes the entry, unless another session has just written it."""
        ref = build_ref(self.source, self.uid, self.target)
        content = json.dumps(asdict(self))
        change = build_entry(ref, {"move": content}, delay_s=DELAY_S)
        return replace(change, if_etag=replaced_etag, if_absent=replaced_etag is None)

    @classmethod
    def from_entry(cls, entry: QueueEntry) -> PendingMove:
        """Parse a queue entry. Raises ValueError if it is malformed."""
        try:
            members = json.loads(entry.attributes["move"])
            members["source"] = MailboxAddress(**members["source"])
            members["target"] = MailboxAddress(**members["target"])
            return cls(**members)
        except (KeyError, TypeError) as error:
            raise ValueError("the entry does not describe a move") from error

    async def find_copy(self, target_client: AsyncClient, ignored: Container[int] = ()) -> int:
        """Return the UID of the copy, or 0 if it has been expunged or is marked as deleted.

        A user who sees a message twice may delete the copy, and the original must then stay.
        """
        target = self.target
        candidates = target_client.iter_selected_messages(
            target.account_id,
            target.select(self.copy_uid_min, _UID_MAX),
            consistency=Consistency.LEASE,
        )
        async with aclosing(candidates):
            async for message in candidates:
                [copy] = (
                    each for each in message.memberships if each.mailbox_id == target.mailbox_id
                )
                is_usable = not copy.deleted and copy.uid not in ignored
                if is_usable and await self.has_content(target_client, target.account_id, message):
                    return copy.uid
        return 0

    async def has_content(
        self, client: AsyncClient, account_id: str, message: message_pb2.Message
    ) -> bool:
        """Return whether a message still exists and has the bytes that were copied."""
        digest = hashlib.sha256()
        if message.size_bytes == self.size_bytes:
            with suppress(errors.MessageNotFoundError):
                async for chunk in client.download(account_id, message.id):
                    digest.update(chunk)
                return digest.hexdigest() == self.sha256
        return False


class PendingMoveHandler:
    """The queue handler that expunges the original of a moved message, with its user's rights."""

    def __init__(self, client: AsyncClient) -> None:
        self._client, self._shares = client, ShareFinder(client)

    def describe(self, entry: QueueEntry) -> str:
        """Return the description of an entry for the log."""
        del entry
        return "action=expunge"

    async def handle(self, claim: Claim) -> Completion:
        """Expunge the original if its copy still exists."""
        try:
            move = PendingMove.from_entry(claim.entry)
        except ValueError as error:
            raise PermanentError(str(error)) from None
        if build_ref(move.source, move.uid, move.target) != claim.ref:
            raise PermanentError("the entry was written for another incarnation of the account")
        try:
            return await self._expunge_original(move, claim.client)
        except (
            errors.AccountNotFoundError,
            errors.MailboxNotFoundError,
            errors.PermissionDeniedError,
            errors.UidValidityMismatchError,
        ) as error:
            raise PermanentError(error.name) from None

    async def abandon(self, claim: Claim, reason: str) -> str:
        """Leave both accounts unchanged, because a duplicate is better than a loss."""
        del claim, reason
        return "the original was not expunged"

    async def _expunge_original(self, move: PendingMove, target_client: AsyncClient) -> Completion:
        user = self._shares.for_user(move.user_id, move.user_incarnation)
        # Whoever may write documents in the target can name any user, but cannot write her shares.
        if move.user_id != move.target.account_id and not await user.find_owner(
            move.target.account_id
        ):
            raise PermanentError("the target account shares nothing with the user")
        account_id, original = move.source.account_id, move.source.select(move.uid, move.uid)
        client = self._client.for_incarnation(account_id, move.source.incarnation)
        client = client.for_principal(await user.get_principal())
        page = await client.get_messages(account_id, original, consistency=Consistency.LEASE)
        if not page.messages or not await move.has_content(client, account_id, page.messages[0]):
            return Completion("the original no longer exists")
        if not await move.find_copy(target_client):
            raise PermanentError("the copy was deleted or moved")
        await write_once(client.expunge_messages, account_id, original)
        return Completion("the original was expunged")
