"""The mailbox that a connection has open, and what its client knows of it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import dataclass, field

from mailraft.client import AsyncClient, Consistency, MessageView, errors
from mailraft.gateway.imap.errors import BadError, ByeError
from mailraft.gateway.imap.grammar.scanner import STAR, Numbers
from mailraft.gateway.imap.mailbox import flags, uids
from mailraft.gateway.imap.mailbox.indexes import Index
from mailraft.gateway.imap.mailbox.recent import Key
from mailraft.v1 import change_pb2, common_pb2, mailbox_pb2, message_pb2
from mailraft.wire import limits

KEYWORDS_MAX = 1_000  # that are offered without a message that has them
RANGES_MAX = 10_000  # of one request about UIDs


@dataclass(slots=True)
class News:
    """What changed since the client was told last."""

    arrived: uids.Ranges = field(default_factory=list)
    vanished: uids.Ranges = field(default_factory=list)
    changed: list[change_pb2.MailboxChange] = field(default_factory=list)
    own: list[int] = field(default_factory=list)  # UIDs that the client changed itself


class Selected:
    """Sequence numbers are those that the client has: messages that went keep theirs until it may
    be told (`gone`).
    """

    def __init__(
        self, account: str, mailbox: mailbox_pb2.Mailbox, index: Index, read_only: bool
    ) -> None:
        self.account, self.mailbox_id = account, mailbox.id
        self.index, self.read_only = index, read_only
        self.uid_validity, self.uid_next = mailbox.uid_validity, mailbox.uid_next
        self.modseq = mailbox.highest_modseq
        self.keywords = flags.own(flags.told(mailbox.keywords_in_use))  # that the client knows
        self.met_keywords: set[str] = set()  # by all who have it open at this gateway
        self.map = uids.UidMap()
        self.recent: uids.Ranges = []  # of this client alone
        self.gone: uids.Ranges = []
        self.saved: uids.Ranges = []
        # What this client was told of its own changes: UID to MODSEQ.
        self.told: dict[int, int] = {}
        # All news, where the command that runs has learnt them from its own change.
        self.known: change_pb2.ListMailboxChangesResponse | None = None

    @property
    def key(self) -> Key:
        """Names it among all mailboxes, as long as its UIDs are valid."""
        return self.account, self.mailbox_id, self.uid_validity

    def flags_of(self, uid: int, keywords: Iterable[str], deleted: bool) -> list[str]:
        """What the client is told of a message."""
        told = flags.told(keywords, deleted)
        if self.recent and uids.common([(uid, uid)], self.recent):
            told.append(flags.RECENT)
        return told

    def meet(self, told: Iterable[str]) -> None:
        """Flags that a message has: all clients are to offer the keywords among them."""
        if len(self.met_keywords) < KEYWORDS_MAX:
            self.met_keywords |= flags.own(told)

    def made(self, changes: Sequence[change_pb2.MailboxChange]) -> None:
        """All that this command changed, and certainly nobody else. If no MODSEQ lies between,
        that is proof that there are no other news.
        """
        if {each.modseq for each in changes} == {self.modseq + 1}:
            self.known = change_pb2.ListMailboxChangesResponse(
                changed=changes, new_modseq=self.modseq + 1, uid_next=changes[-1].uid + 1
            )

    async def news(self, mail: AsyncClient) -> News:
        """Everything that was acknowledged to anybody before this call."""
        news = News()
        try:
            await self._read_changes(mail, news)
        except errors.StateTooOldError:
            # After a restore, or a silence of weeks. A client knows how to begin anew.
            raise ByeError("The mailbox has changed too much: select it again") from None
        except (errors.MailboxNotFoundError, errors.UidValidityMismatchError):
            raise ByeError("The selected mailbox was deleted") from None
        except errors.AccountNotFoundError:
            raise ByeError("This account was deleted") from None
        news.own = list(self.told)
        self.told.clear()
        return news

    async def _read_changes(self, mail: AsyncClient, news: News) -> None:
        arrived: list[int] = []
        vanished: uids.Ranges = []
        modseq, uid_next = self.modseq, self.uid_next
        async for page in self._changes(mail, modseq, Consistency.LINEARIZABLE):
            for change in page.changed:
                self.meet(flags.told(change.keywords))
                if not self.map.number(change.uid):
                    arrived.append(change.uid)
                elif change.modseq > self.told.get(change.uid, 0):
                    news.changed.append(change)
            vanished += uids.paired(page.vanished_ranges)
            modseq, uid_next = page.new_modseq, page.uid_next
        self.modseq, self.uid_next = modseq, max(self.uid_next, uid_next)
        # A message may come on one page and go on the next.
        lost = uids.joined(vanished)
        news.arrived = uids.without(uids.of(arrived), lost)
        news.vanished = uids.common(self.map.ranges, lost)

    async def _changes(
        self, mail: AsyncClient, since: int, level: Consistency
    ) -> AsyncIterator[change_pb2.ListMailboxChangesResponse]:
        while True:
            known, self.known = self.known, None
            page = known or await mail.list_mailbox_changes(
                self.account,
                self.mailbox_id,
                self.uid_validity,
                since,
                page_size=limits.PAGE_SIZE_MAX,
                consistency=level,
            )
            yield page
            if not page.more:
                self.index.take_in(since, page)
                return
            level, since = Consistency.SESSION, page.new_modseq

    async def changes_since(
        self, mail: AsyncClient, modseq: int, known: Iterable[tuple[int, int]] = ()
    ) -> tuple[uids.Ranges, list[change_pb2.MailboxChange]]:
        """What went of the known UIDs (none: of all), and what came or changed (RFC 7162, 3.2.5).

        Where the store has forgotten it, everything that is not there went.
        """
        gone: uids.Ranges = []
        changed: list[change_pb2.MailboxChange] = []
        meant = uids.common(uids.joined(known), [(1, STAR - 1)]) or [(1, STAR - 1)]
        try:
            pages = self._changes(mail, modseq, Consistency.SESSION)
            async for page in pages:
                gone += uids.paired(page.vanished_ranges)
                changed += page.changed
        except errors.StateTooOldError:
            changed = []
            async for page in self._changes(mail, 0, Consistency.SESSION):
                changed += [each for each in page.changed if each.modseq > modseq]
            gone = [(1, self.uid_next - 1)]
        # What the client still counts it is told as news, and what it never had not at all.
        gone = uids.without(uids.common(uids.joined(gone), meant), self.map.ranges)
        return gone, [each for each in changed if self.map.number(each.uid)]

    def find(self, numbers: Numbers, *, any_number: bool = False) -> uids.Ranges:
        """The UIDs that are meant, of messages that the client knows. A sequence number that does
        not exist is the client's fault (RFC 9051 section 9, seq-number), unless any may be asked.
        """
        if numbers.saved:
            return uids.common(self.saved, self.map.ranges)
        known = len(self.map)
        found: list[tuple[int, int]] = []
        for first, last in numbers.ranges:
            if numbers.by_uid:
                # * is the highest there is, even in 1000:* where that is lower.
                top = self.map.last
                low, high = (min(each, top) if each == STAR else each for each in (first, last))
                found.append((min(low, high), max(low, high)))
                continue
            if known < last < STAR:
                if not any_number:
                    raise BadError(f"There are {known} messages")
                if first > known:
                    continue
            # 1:* is no fault in an empty mailbox: clients say it without a look.
            if known:
                found += self.map.between(min(first, known), min(last, known))
        return uids.common(uids.joined(found), self.map.ranges)

    async def pages(
        self,
        mail: AsyncClient,
        ranges: uids.Ranges,
        view: MessageView,
        level: Consistency = Consistency.SESSION,
    ) -> AsyncIterator[Sequence[message_pb2.Message]]:
        """Those of the messages that are still there, by UID."""
        for uid_set in self.uid_sets(ranges):
            token = ""
            while True:
                page = await mail.get_messages(
                    self.account, uid_set, view=view, page_token=token, consistency=level
                )
                yield page.messages
                token = page.next_page_token
                if not token:
                    break

    async def messages(
        self, mail: AsyncClient, ranges: uids.Ranges, view: MessageView
    ) -> AsyncIterator[message_pb2.Message]:
        """The same one by one."""
        async for page in self.pages(mail, ranges, view):
            for message in page:
                yield message

    def membership(self, message: message_pb2.Message) -> message_pb2.Membership:
        """Of a message that was found by its UID."""
        for each in message.memberships[:]:
            if each.mailbox_id == self.mailbox_id:
                return each
        raise AssertionError("it is in the mailbox")

    def uid_sets(self, ranges: uids.Ranges) -> list[common_pb2.UidSet]:
        """For calls about these messages, as few as the store allows."""
        return [
            common_pb2.UidSet(
                mailbox_id=self.mailbox_id,
                uid_validity=self.uid_validity,
                ranges=uids.flat(ranges[at : at + RANGES_MAX]),
            )
            for at in range(0, len(ranges), RANGES_MAX)
        ]
