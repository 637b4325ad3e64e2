"""The untagged responses that keep a client's view of its selected mailbox up to date."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Iterable
from contextlib import suppress
from typing import Protocol

from mailraft.client import MailraftError
from mailraft.common.pacing import Pacer, iterate_paced
from mailraft.gateway.imap.grammar.output import ResponseWriter
from mailraft.gateway.imap.mailbox.indexes import MessageChange
from mailraft.gateway.imap.mailbox.selected import KEYWORDS_MAX, SelectedMailbox
from mailraft.gateway.imap.search.updates import SearchUpdates
from mailraft.gateway.mailboxes import flags, uids
from mailraft.gateway.mailboxes.imap_errors import BadError, NoError, create_permission_error


class Notifier(Protocol):
    """The interface of the object that sends the events a client has requested with NOTIFY."""

    async def send_events(self, idling: bool) -> None:
        """Send the NOTIFY events that have occurred since the previous call."""

    def close(self) -> None:
        """Stop watching the accounts of shared mailboxes."""

    async def send_new_messages(self, arrived: uids.Ranges) -> None:
        """Send the requested data of messages that arrived in the selected mailbox."""


class MailboxSession:
    """The base class of an IMAP connection, which tracks and reports its selected mailbox."""

    def __init__(self, out: ResponseWriter) -> None:
        self.out, self.updates = out, SearchUpdates(out)
        self.notifier: Notifier | None = None
        self.notify_used = False  # After NOTIFY NONE, this is true and there is no notifier.
        self.selected: SelectedMailbox | None = None
        self.enabled: set[str] = set()
        self._defer_fetch_responses = False

    def require_selected(self) -> SelectedMailbox:
        """Return the selected mailbox. Raises BadError if there is none."""
        if self.selected is None:
            raise BadError("No mailbox selected")
        return self.selected

    def require_writable(self, rights: str = "") -> SelectedMailbox:
        """Return the selected mailbox for a write that needs the given rights, or raise NoError."""
        selected = self.require_selected()
        if selected.is_examined:
            raise NoError("Mailbox is read-only", "READ-ONLY")
        if not all(map(selected.may_change, rights)):
            raise create_permission_error()
        return selected

    async def _refresh_rights(self) -> int:
        """Read and report the rights on the selected mailbox, if it belongs to another account.

        Return its HIGHESTMODSEQ, or 0 for any other mailbox. Raises ByeError after a revocation.
        """
        selected = self.selected
        if selected is None or not selected.owner.is_shared:
            return 0
        old_rights, was_read_only = selected.rights, selected.read_only
        highest_modseq = await selected.read_rights()
        if selected.read_only != was_read_only:
            access = "READ-ONLY" if selected.read_only else "READ-WRITE"
            self.out.write_untagged(f"OK [{access}] The rights have changed")
        if (set(old_rights) ^ set(selected.rights)) & set("stw"):
            self.send_all_flags()
        return highest_modseq

    def enable_condstore(self) -> None:
        """Enable CONDSTORE, as each command that uses MODSEQs does (RFC 7162 section 3.1)."""
        if "CONDSTORE" not in self.enabled:
            self.enabled.add("CONDSTORE")
            if self.selected is not None:
                self.send_highest_modseq()

    async def _run_fetch(self, fetch: Awaitable[str], by_uid: bool) -> str:
        """Run a FETCH, and send unsolicited FETCH responses after the requested ones.

        Some clients, such as getmail, take the first FETCH response for the one they requested.
        """
        # With NOTIFY, a FETCH must precede the ESEARCH that it causes (RFC 5465 section 5.1).
        self._defer_fetch_responses = self.notifier is None or not self.updates.has_contexts
        try:
            text = await fetch
        finally:
            self._defer_fetch_responses = False
        selected = self.require_selected()
        selected.drop_superseded_flags()
        with suppress(MailraftError):  # The next command sends what is still pending.
            if selected.pending_flags and selected.exposed_modseq > selected.modseq:
                # The FETCH has sent newer flags, which the pending ones must not overwrite.
                await self.send_updates(expunges=by_uid)
            else:
                await self._send_pending_fetch_responses()
        return text

    async def send_updates(
        self, expunges: bool, *, flag_changes: bool = True, highest_modseq: int = 0
    ) -> None:
        """Read the changes of the selected mailbox and send the untagged responses for them.

        Expunges and flag changes that are not allowed now stay pending for a later call.
        `highest_modseq` is as in `SelectedMailbox.read_changes`.
        """
        selected = self.require_selected()
        changes = await selected.read_changes(selected.mail, highest_modseq)
        await self.announce_keywords()
        pacer = Pacer()  # Each step takes milliseconds in a large mailbox with many UID gaps.
        selected.pending_expunges = uids.unite(selected.pending_expunges, changes.vanished)
        if changes.changed:  # Most commands find none, and even an empty iteration is costly.
            async for change in iterate_paced(changes.changed):
                selected.pending_flags[change.uid] = change
        if expunges and selected.pending_expunges:
            await self._send_expunges()
        if not selected.pending_expunges:
            selected.expunges_modseq = selected.modseq
        await pacer.checkpoint()
        if changes.arrived:
            selected.uid_map.add(changes.arrived)
            self.out.write_untagged(f"{len(selected.uid_map)} EXISTS")
        await pacer.checkpoint()
        self.send_recent(changes.arrived)
        selected.pending_arrivals = uids.unite(selected.pending_arrivals, changes.arrived)
        if not self._defer_fetch_responses:
            await self._send_pending_fetch_responses(flag_changes)
        await self.updates.send_updates(selected, changes)

    async def _send_pending_fetch_responses(self, flag_changes: bool = True) -> None:
        selected = self.require_selected()
        selected.drop_superseded_flags()
        if flag_changes and selected.pending_flags:
            pending, selected.pending_flags = selected.pending_flags, {}
            await self.send_flag_changes(pending.values())
        if not selected.pending_flags:
            selected.flags_modseq = selected.modseq
        arrived, selected.pending_arrivals = selected.pending_arrivals, []
        if arrived and self.notifier is not None:
            await self.notifier.send_new_messages(uids.intersect(arrived, selected.uid_map.ranges))

    async def send_flag_changes(self, changes: Iterable[MessageChange]) -> None:
        """Send a FETCH response for each changed message that the client knows."""
        selected = self.require_selected()
        async for change in iterate_paced(changes):
            if selected.uid_map.to_sequence_number(change.uid):
                self.send_flags(change)
                await self.out.drain()

    async def _send_expunges(self) -> None:
        selected = self.require_selected()
        expunged, selected.pending_expunges = selected.pending_expunges, []
        self.updates.send_vanished(selected, expunged)
        if "QRESYNC" in self.enabled:
            self.out.write_untagged("VANISHED ", uids.format_set(expunged))
        else:
            # In descending order, each response leaves the remaining sequence numbers valid.
            descending = (
                uid for first, last in expunged[::-1] for uid in range(last, first - 1, -1)
            )
            async for uid in iterate_paced(descending):
                self.out.write_untagged(f"{selected.uid_map.to_sequence_number(uid)} EXPUNGE")
                await self.out.drain()
        selected.uid_map.remove(expunged)

    def _correct_highest_modseq(self) -> None:
        """Lower the client's HIGHESTMODSEQ if a response carried a MODSEQ above an unsent change.

        The client would otherwise skip that change when it resynchronizes (RFC 7162 section 3.2).
        """
        selected = self.selected
        if selected is not None and "CONDSTORE" in self.enabled:
            selected.drop_superseded_flags()
            if selected.exposed_modseq > selected.synchronized_modseq:
                self.send_highest_modseq()

    def send_highest_modseq(self) -> None:
        """Send HIGHESTMODSEQ with the MODSEQ up to which the client has received all changes."""
        self.out.write_untagged(
            f"OK [HIGHESTMODSEQ {self.require_selected().synchronized_modseq}] Highest mod-sequence"
        )

    def send_recent(self, arrived: uids.Ranges) -> None:
        """Claim the new messages that no other session has seen, and send RECENT (IMAP4rev1)."""
        selected = self.require_selected()
        if "IMAP4REV2" in self.enabled:
            return
        if arrived:
            first = selected.owner.recent.get_first_recent_uid(selected.key, arrived[0][0])
            new = uids.intersect(arrived, [(first, selected.uid_next - 1)])
            if not selected.read_only:
                selected.owner.recent.claim(selected.key, selected.uid_next)
            selected.recent = uids.merge([*selected.recent, *new])
        visible_recent = uids.intersect(selected.recent, selected.uid_map.ranges)
        if arrived or visible_recent != selected.recent:
            self.out.write_untagged(f"{uids.count(visible_recent)} RECENT")
        selected.recent = visible_recent

    def send_flags(
        self, change: MessageChange, *, by_uid: bool = False, silent: bool = False
    ) -> None:
        """Send the FETCH response that reports the flags of a changed message.

        `by_uid` is true for a UID command. After a `silent` STORE, only a CONDSTORE client gets a
        response, and that has no flags (RFC 7162 section 3.1.3).
        """
        selected, condstore = self.require_selected(), "CONDSTORE" in self.enabled
        if silent and not condstore:
            return
        items = []
        if by_uid or condstore or self.notifier or "IMAP4REV2" in self.enabled:
            items.append(b"UID %d" % change.uid)
        if not silent:
            stored = flags.format_list(change.keywords, change.deleted)
            items.append(b"FLAGS " + self.format_flag_lists([change.uid], [stored])[0])
        if condstore:
            items.append(b"MODSEQ (%d)" % change.modseq)
            selected.record_exposed_modseq(change.modseq)
        self.out.write_untagged(
            b"%d FETCH (%b)" % (selected.uid_map.to_sequence_number(change.uid), b" ".join(items))
        )

    def format_flag_lists(self, ascending_uids: list[int], stored: list[bytes]) -> list[bytes]:
        r"""Convert the stored flag lists of messages to the FLAGS values for this client.

        This restores the spelling of keywords and adds \Recent. It first announces new keywords in
        an untagged response, so it must not be called in the middle of another response.
        """
        if not stored:
            return []
        names = {each: flags.parse_list(each) for each in set(stored)}
        self.send_new_keywords(flag for each in names.values() for flag in each)
        spellings = self.require_selected().owner.spellings
        spelled = {each: spellings.restore_case(names[each]) for each in names}
        plain = {each: f"({' '.join(spelled[each])})".encode() for each in names}
        is_respelled = any(each != plain[each] for each in plain)
        lists = [plain[each] for each in stored] if is_respelled else stored.copy()
        if recent := uids.intersect(
            self.require_selected().recent, [(ascending_uids[0], ascending_uids[-1])]
        ):
            marked = {
                combination: f"({' '.join([*spelled[combination], flags.RECENT])})".encode()
                for combination in names
            }
            for first, last in recent:
                span = slice(bisect_left(ascending_uids, first), bisect_right(ascending_uids, last))
                lists[span] = [marked[each] for each in stored[span]]
        return lists

    async def announce_keywords(self) -> None:
        """Announce the keywords that any session of this gateway has seen in the mailbox."""
        selected = self.require_selected()
        keywords = selected.shared_keywords
        with suppress(MailraftError):  # A keyword also works in lower case.
            await selected.owner.spellings.load(keywords)
        self.send_new_keywords(keywords)

    def send_new_keywords(self, flag_names: Iterable[str]) -> None:
        """Send a FLAGS response if the given flags include a keyword that is new to the client.

        A keyword must be announced before its first use (RFC 9051 section 7.3.5).
        """
        selected = self.require_selected()
        new = flags.select_keywords(flag_names) - selected.keywords
        # Each announcement repeats all keywords, so without a limit the cost would be quadratic.
        if new and len(selected.keywords) < KEYWORDS_MAX:
            selected.record_keywords(new)
            selected.keywords |= new
            self.send_all_flags()

    def send_all_flags(self) -> None:
        """Send the FLAGS and PERMANENTFLAGS responses for the selected mailbox."""
        selected = self.require_selected()
        keywords = selected.owner.spellings.restore_case(sorted(selected.keywords))
        names = [*flags.SYSTEM.values(), flags.DELETED, *keywords]
        self.out.write_untagged(f"FLAGS ({' '.join(names)})")
        rights = "" if selected.is_examined else selected.rights
        permanent = " ".join(flags.select_permitted([*names, "\\*"], rights))
        self.out.write_untagged(f"OK [PERMANENTFLAGS ({permanent})] Flags permitted")
