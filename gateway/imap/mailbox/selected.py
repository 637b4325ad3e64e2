"""The selected mailbox of a connection, and the client's view of it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Unpack

from mailraft.client import AsyncClient, Consistency, MessageView, errors
from mailraft.common.pacing import iterate_paced
from mailraft.gateway.common.watching import ACCOUNT_DELETED
from mailraft.gateway.imap.grammar.scanner import STAR, SequenceSet
from mailraft.gateway.imap.mailbox.context import AccountContext
from mailraft.gateway.imap.mailbox.indexes import MailboxIndexCache, MessageChange
from mailraft.gateway.imap.mailbox.recent import MailboxKey
from mailraft.gateway.imap.message.values import SummaryArguments
from mailraft.gateway.mailboxes import flags, uids
from mailraft.gateway.mailboxes.imap_errors import BadError, ByeError
from mailraft.gateway.mailboxes.read_ahead import SMALL_READ_MESSAGES, take_turn
from mailraft.v1 import change_pb2, common_pb2, mailbox_pb2, message_pb2
from mailraft.wire import limits, tokens

KEYWORDS_MAX = 1_000  # A session stops adding keywords to its FLAGS response when it has this many.
RANGES_MAX = 10_000  # This limits the number of UID ranges in one request to the store.
# One text covers both causes, because a hidden mailbox must look like a deleted one.
_ACCESS_LOST = "The selected mailbox was deleted or is no longer shared"
_ACCESS_ERRORS = (
    errors.AccountNotFoundError,
    errors.MailboxNotFoundError,
    errors.PermissionDeniedError,
    errors.UidValidityMismatchError,
)


@dataclass(slots=True)
class MailboxChanges:
    """The changes to the selected mailbox since the session last read them from the store."""

    arrived: uids.Ranges = field(default_factory=list)
    vanished: uids.Ranges = field(default_factory=list)
    changed: list[MessageChange] = field(default_factory=list)
    # These are the UIDs of the messages that the client changed itself.
    own_uids: list[int] = field(default_factory=list)


class SelectedMailbox:
    """The client's view of the selected mailbox.

    `modseq` is the point up to which changes were read from the store. Some of them may not have
    been sent yet: an expunged message keeps its sequence number until an EXPUNGE response is
    allowed (`pending_expunges`), and flag changes wait for the end of a FETCH (`pending_flags`).

    This is the only way to the cached index of a mailbox, which answers without the store. The
    constructor therefore raises NoError unless the store has just reported the right to read.
    """

    def __init__(
        self,
        owner: AccountContext,
        mailbox: mailbox_pb2.Mailbox,
        indexes: MailboxIndexCache,
        read_only: bool,
    ) -> None:
        owner.require_rights(mailbox, "r")
        self.owner, self.account, self.mailbox_id = owner, owner.account, mailbox.id
        self.rights, self.is_examined = owner.get_rights(mailbox), read_only
        self.index = indexes.get_or_create(
            owner.account, mailbox, owner.incarnation, owner.is_shared
        )
        self.uid_validity, self.uid_next = mailbox.uid_validity, mailbox.uid_next
        self.modseq = mailbox.highest_modseq
        # These keywords have been announced to this client.
        self.keywords = flags.select_keywords(flags.to_flag_names(mailbox.keywords_in_use))
        # All sessions of this gateway that have selected the mailbox share this set.
        self.shared_keywords: set[str] = set()
        self.uid_map = uids.UidMap()
        self.recent: uids.Ranges = []  # These messages are recent for this session only.
        self.pending_expunges: uids.Ranges = []
        self.pending_flags: dict[int, MessageChange] = {}
        self.pending_arrivals: uids.Ranges = []  # NOTIFY has yet to report these new messages.
        # The client has received all expunges, and all flag changes, up to these MODSEQs.
        self.expunges_modseq = self.flags_modseq = self.modseq
        # No MODSEQ that was sent since the last tagged response is higher than this one.
        self.exposed_modseq = 0
        self.saved: uids.Ranges = []
        # This maps the UID of each message that the client changed to the MODSEQ of that change,
        # which needs no further response.
        self.reported_modseqs: dict[int, int] = {}
        # The changes of the running command, if they are provably the only ones since `modseq`.
        self.sole_changes: Sequence[MessageChange] | None = None
        # The account had this state when the changes were last read.
        self._read_state = ""

    @property
    def mail(self) -> AsyncClient:
        """The client for all requests about this mailbox, which has the rights of the user."""
        return self.owner.mail

    @property
    def read_only(self) -> bool:
        """Whether the session can change nothing in the mailbox (RFC 4314 section 5.2)."""
        return not any(map(self.may_change, "iestw"))

    def may_change(self, right: str) -> bool:
        """Return whether the session may make the changes that need the given right."""
        return not self.is_examined and right in self.rights

    @property
    def key(self) -> MailboxKey:
        """The key that identifies this mailbox among all mailboxes while its UIDs are valid."""
        return self.account, self.mailbox_id, self.uid_validity

    @property
    def synchronized_modseq(self) -> int:
        """The MODSEQ from which the client can resynchronize without missing a change."""
        return min(self.expunges_modseq, self.flags_modseq)

    def record_exposed_modseq(self, modseq: int) -> None:
        """Record that a response may send this MODSEQ to the client."""
        self.exposed_modseq = max(self.exposed_modseq, modseq)

    def record_keywords(self, flag_names: Iterable[str]) -> None:
        """Record the keywords among a message's flags, so that all sessions announce them."""
        if len(self.shared_keywords) < KEYWORDS_MAX:
            self.shared_keywords |= flags.select_keywords(flag_names)

    def record_own_changes(self, changes: Sequence[MessageChange]) -> None:
        """Record all changes that the running command has made, and that no other session made.

        If they all have the account's next MODSEQ, nothing else has changed in the mailbox, and the
        untagged updates after the command need no request to the store.
        """
        modseqs = {each.modseq for each in changes}
        # In a shared mailbox, the store may have dropped flags that the command has sent.
        if len(modseqs) == 1 and not self.owner.is_shared and self._has_read(modseqs.pop() - 1):
            self.sole_changes = changes

    def record_account_state(self, state: str) -> None:
        """Record the state from the only write of the running command, which changed nothing."""
        if not self.owner.is_shared and self._has_read(tokens.decode_state(state).modseq):
            self.sole_changes = ()

    def _has_read(self, account_modseq: int) -> bool:
        """Return whether the changes were last read when the account had this MODSEQ."""
        if account_modseq <= self.modseq:
            return account_modseq == self.modseq
        # The changes of other mailboxes raise only the MODSEQ of the account.
        state = self._read_state
        return bool(state) and account_modseq == tokens.decode_state(state).modseq

    async def read_rights(self) -> int:
        """Update the user's rights on a shared mailbox, and return its HIGHESTMODSEQ.

        Raises ByeError if the user may no longer read the mailbox.
        """
        await self.owner.refresh_principal()
        try:
            mailbox = await self.mail.get_mailbox(
                self.account, self.mailbox_id, consistency=Consistency.LEASE
            )
        except _ACCESS_ERRORS:
            raise ByeError(_ACCESS_LOST) from None
        self.rights = self.owner.get_rights(mailbox)
        if "r" not in self.rights or mailbox.uid_validity != self.uid_validity:
            raise ByeError(_ACCESS_LOST)
        return mailbox.highest_modseq

    async def read_changes(self, mail: AsyncClient, highest_modseq: int = 0) -> MailboxChanges:
        """Read the changes to the mailbox since the previous call, with a read at the level LEASE.

        The result includes every write that was acknowledged before this call. Raises ByeError if
        the mailbox or the account was deleted, or if the change history has expired.

        If the running command has already read the HIGHESTMODSEQ at the level LEASE, it can pass
        that as `highest_modseq`. An unchanged mailbox then needs no request.
        """
        changes = MailboxChanges()
        try:
            if not highest_modseq or highest_modseq != self.modseq:
                await self._collect_new_changes(mail, changes)
        except errors.StateTooOldError:
            # This occurs after a restore, or after weeks without a command. The client reconnects
            # and resynchronizes.
            raise ByeError(
                "The change history of the mailbox has expired; select it again"
            ) from None
        except _ACCESS_ERRORS as error:
            if self.owner.is_shared:
                raise ByeError(_ACCESS_LOST) from None
            if isinstance(error, errors.PermissionDeniedError):
                raise
            if isinstance(error, errors.AccountNotFoundError):
                raise ByeError(ACCOUNT_DELETED) from None
            raise ByeError("The selected mailbox was deleted") from None
        self.drop_superseded_flags()
        changes.own_uids = list(self.reported_modseqs)
        self.reported_modseqs.clear()
        return changes

    def drop_superseded_flags(self) -> None:
        """Discard pending flag changes of messages whose newer flags the client already has."""
        self.record_exposed_modseq(max(self.reported_modseqs.values(), default=0))
        for uid in self.pending_flags.keys() & self.reported_modseqs.keys():
            if self.pending_flags[uid].modseq <= self.reported_modseqs[uid]:
                del self.pending_flags[uid]

    async def _collect_new_changes(self, mail: AsyncClient, changes: MailboxChanges) -> None:
        arrived: list[int] = []
        vanished: uids.Ranges = []
        modseq, uid_next = self.modseq, self.uid_next
        read_state = self._read_state
        sole_changes, self.sole_changes = self.sole_changes, None
        if sole_changes:
            last = sole_changes[-1]
            self.index.apply_changes(modseq, last.modseq, sole_changes, [])
            arrived += await self._classify_changes(sole_changes, changes)
            modseq, uid_next = last.modseq, last.uid + 1
        elif sole_changes is None:
            async for page in self._iter_change_pages(mail, modseq, Consistency.LEASE):
                page_vanished = uids.from_flat(page.vanished_ranges)
                if not page.more:
                    self.index.apply_changes(modseq, page.new_modseq, page.changed, page_vanished)
                arrived += await self._classify_changes(page.changed, changes)
                vanished += page_vanished
                modseq, uid_next = page.new_modseq, page.uid_next
                read_state = page.state
        self.modseq, self.uid_next = modseq, max(self.uid_next, uid_next)
        self._read_state = read_state
        # A message may be added on one page and expunged on the next.
        expunged = uids.merge(vanished)
        changes.arrived = uids.subtract(uids.from_numbers(arrived), expunged)
        changes.vanished = uids.intersect(self.uid_map.ranges, expunged)

    async def _classify_changes(
        self, changes: Iterable[MessageChange], result: MailboxChanges
    ) -> list[int]:
        """Add the unreported flag changes to the updates, and return the UIDs of new messages."""
        arrived = []
        async for change in iterate_paced(changes):
            self.record_keywords(flags.to_flag_names(change.keywords))
            if not self.uid_map.to_sequence_number(change.uid):
                arrived.append(change.uid)
            elif change.modseq > self.reported_modseqs.get(change.uid, 0):
                result.changed.append(change)
        return arrived

    async def _iter_change_pages(
        self, mail: AsyncClient, since: int, consistency: Consistency
    ) -> AsyncIterator[change_pb2.ListMailboxChangesResponse]:
        while True:
            page = await mail.list_mailbox_changes(
                self.account,
                self.mailbox_id,
                self.uid_validity,
                since,
                page_size=limits.PAGE_SIZE_MAX,
                consistency=consistency,
            )
            yield page
            if not page.more:
                return
            consistency, since = Consistency.SESSION, page.new_modseq

    async def read_changes_since(
        self, mail: AsyncClient, modseq: int, known_ranges: Iterable[tuple[int, int]] = ()
    ) -> tuple[uids.Ranges, list[change_pb2.MailboxChange]]:
        """Return the UIDs expunged and the messages changed after a MODSEQ (RFC 7162, 3.2.5).

        `known_ranges` restricts the expunged UIDs; empty means all. If the store has no history
        back to the MODSEQ, every UID that is not in the mailbox is reported as expunged. The MODSEQ
        comes from the client, so the result never enters the shared index.
        """
        try:
            expunged, changed = await self._collect_changes(mail, modseq, modseq)
        except errors.StateTooOldError:
            expunged, changed = await self._collect_changes(mail, 0, modseq)
        requested = uids.intersect(uids.merge(known_ranges), [(1, STAR - 1)]) or [(1, STAR - 1)]
        # Messages that still have a sequence number get a regular expunge response later.
        return uids.subtract(uids.intersect(expunged, requested), self.uid_map.ranges), changed

    async def _collect_changes(
        self, mail: AsyncClient, since: int, above: int
    ) -> tuple[uids.Ranges, list[change_pb2.MailboxChange]]:
        expunged: uids.Ranges = [] if since else [(1, self.uid_next - 1)]
        changed: dict[int, change_pb2.MailboxChange] = {}
        async for page in self._iter_change_pages(mail, since, Consistency.SESSION):
            expunged += uids.from_flat(page.vanished_ranges)
            for change in page.changed:
                if change.modseq > above and self.uid_map.to_sequence_number(change.uid):
                    changed[change.uid] = change
                    self.record_exposed_modseq(change.modseq)
        return uids.merge(expunged), list(changed.values())

    def resolve_uids(self, numbers: SequenceSet, *, any_number: bool = False) -> uids.Ranges:
        """Resolve a sequence set to the UIDs of messages that the client knows.

        A sequence number that does not exist raises BadError (RFC 9051 section 9, seq-number),
        unless any_number is set.
        """
        if numbers.saved:
            return uids.intersect(self.saved, self.uid_map.ranges)
        message_count = len(self.uid_map)
        spans: list[tuple[int, int]] = []
        for first, last in numbers.ranges:
            if numbers.by_uid:
                # "*" is the highest UID in use, even in 1000:* if that UID is below 1000.
                top = self.uid_map.last
                low, high = (min(each, top) if each == STAR else each for each in (first, last))
                spans.append((min(low, high), max(low, high)))
                continue
            if message_count < last < STAR:
                if not any_number:
                    raise BadError(
                        f"Invalid sequence number: the mailbox has {message_count} messages"
                    )
                if first > message_count:
                    continue
            # Clients send 1:* without checking whether the mailbox is empty.
            if message_count:
                spans.append(
                    (
                        self.uid_map.to_uid(min(first, message_count)),
                        self.uid_map.to_uid(min(last, message_count)),
                    )
                )
        return uids.intersect(uids.merge(spans), self.uid_map.ranges)

    async def iter_pages(
        self,
        mail: AsyncClient,
        ranges: uids.Ranges,
        view: MessageView,
        consistency: Consistency = Consistency.SESSION,
        **summaries: Unpack[SummaryArguments],
    ) -> AsyncIterator[Sequence[message_pb2.Message]]:
        """Yield pages with the messages in the UID ranges that still exist, in UID order."""
        is_large = uids.count(ranges) > SMALL_READ_MESSAGES
        for uid_set in self.to_uid_sets(ranges):
            token = ""
            while True:
                async with take_turn(mail, self.account) if is_large else nullcontext():
                    page = await mail.get_messages(
                        self.account,
                        uid_set,
                        view=view,
                        page_token=token,
                        consistency=consistency,
                        **summaries,
                    )
                for message in page.messages:
                    self.record_exposed_modseq(self.get_membership(message).modseq)
                self.owner.qualify_ids(page.messages)
                yield page.messages
                token = page.next_page_token
                if not token:
                    break

    async def iter_messages(
        self, mail: AsyncClient, ranges: uids.Ranges, view: MessageView
    ) -> AsyncIterator[message_pb2.Message]:
        """Yield each message in the UID ranges that still exists, in UID order."""
        async for page in self.iter_pages(mail, ranges, view):
            for message in page:
                yield message

    def get_membership(self, message: message_pb2.Message) -> message_pb2.Membership:
        """Return the UID, MODSEQ and deleted marker that a message has in the selected mailbox.

        The message must have been read from this mailbox.
        """
        for each in message.memberships[:]:
            if each.mailbox_id == self.mailbox_id:
                return each
        raise AssertionError("the message is not in the selected mailbox")

    def split_for_writes(self, ranges: uids.Ranges) -> Iterator[common_pb2.UidSet]:
        """Split UID ranges into sets that the store can each change in one atomic write."""
        for batch in uids.split_into_batches(ranges, limits.MESSAGES_PER_COMMAND_MAX):
            yield from self.to_uid_sets(batch)

    def to_uid_sets(
        self, ranges: uids.Ranges, ranges_max: int = RANGES_MAX
    ) -> list[common_pb2.UidSet]:
        """Convert UID ranges to as few UidSet messages as a limit on their ranges allows."""
        return [
            common_pb2.UidSet(
                mailbox_id=self.mailbox_id,
                uid_validity=self.uid_validity,
                ranges=uids.to_flat(ranges[offset : offset + ranges_max]),
            )
            for offset in range(0, len(ranges), ranges_max)
        ]
