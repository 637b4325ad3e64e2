"""Makes the mailboxes, messages and documents of a target account match those of a source.

A pass compares both sides and writes only what differs. The same code therefore starts a copy,
catches up with a live source, and resumes after an interruption.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Self

from mailraft.accounts.copy import mailboxes
from mailraft.accounts.copy.documents import DocumentWriter
from mailraft.accounts.copy.index import PAGE_ROWS, CopyIndex
from mailraft.accounts.copy.journal import AppendJournal, CopyJournal
from mailraft.accounts.copy.mailboxes import MailboxPlan, MailboxPlanner
from mailraft.accounts.copy.matching import FetchHashes, MessageMatcher
from mailraft.accounts.copy.messages import MessageWriter, PairsCallback
from mailraft.accounts.copy.policy import CopyPolicy, CopyResult
from mailraft.accounts.copy.scripts import ScriptTranslator
from mailraft.accounts.copy.source import CopySource, SourceScan
from mailraft.accounts.copy.target import CopyTarget, read_state
from mailraft.accounts.copy.uidls import copy_uidls
from mailraft.accounts.keywords import KeywordSpellings, parse_spellings
from mailraft.accounts.restored_expiry import describe_expiry
from mailraft.client import Consistency
from mailraft.client.calls import INBOX_ID
from mailraft.client.incarnations import get_incarnation
from mailraft.v1.mailbox_pb2 import Mailbox
from mailraft.v1.message_pb2 import Message
from mailraft.wire import documents, errors, tokens
from mailraft.wire.data_kinds import Treatment

# A pass starts over this often if someone else changes the target in a conflicting way.
ATTEMPTS_MAX = 25
_CONFLICTS = (
    errors.LastMembershipError,
    errors.MailboxExistsError,
    errors.MailboxNotFoundError,
    errors.MailboxRoleExistsError,
    errors.MessageNotFoundError,
    # New mail has used up the quota that was raised for an append, below feature level 5.
    errors.OverQuotaError,
)


async def _ignore(_: Sequence[tuple[Message, str]]) -> None:
    pass


class Reconciler:
    """One copy from a source to a target. It is a context manager, which discards its index."""

    def __init__(
        self,
        source: CopySource,
        target: CopyTarget,
        policy: CopyPolicy,
        result: CopyResult,
        *,
        fetch_hashes: FetchHashes | None = None,
        on_appended: PairsCallback = _ignore,
        on_found: PairsCallback | None = None,
        journal: AppendJournal | None = None,
    ) -> None:
        """Create a reconciler that adds its counts and notes to `result`.

        `on_found` receives the copies that the target already had, and `on_appended` the others.
        A restore may pass a `journal` of its own.
        """
        self._source, self._target, self._policy = source, target, policy
        self._fetch_hashes, self._on_found = fetch_hashes, on_found
        self.result, self.index = result, CopyIndex()
        self._journal = CopyJournal(target)
        self._scripts = ScriptTranslator(source, policy, result)
        self.documents = DocumentWriter(self._scripts, target, policy, self.result)
        self._messages = MessageWriter(
            source, target, self.index, journal or self._journal, policy, self.result, on_appended
        )
        self.mailbox_ids: dict[str, str] = {}  # The id of the copy for each original.
        self._state = ""  # The state of the source at the last pass, if that was completed.
        # A restore removes nothing that was added to its target after this MODSEQ.
        self._start_modseq: int | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.index.close()

    def set_start(self, state: str) -> None:
        """Keep what was added to the target after a state, by default that of the first pass."""
        is_same = get_incarnation(state) == self._target.incarnation
        self._start_modseq = tokens.decode_state(state).modseq if is_same else 0

    async def catch_up(self) -> str:
        """Make one pass, and return a state of the source.

        If the source is still in that state, the target matches it. Raises CopySupersededError or
        MailraftError, after which the method may be called again.
        """
        if self._start_modseq is None and not self._policy.is_mirror:
            self.set_start(await read_state(self._target.client, self._target.account_id))
        for attempts_left in reversed(range(ATTEMPTS_MAX)):
            previous, self._state = self._state, ""
            try:
                self._state = await self._run_pass(previous)
            except _CONFLICTS:
                if not attempts_left:
                    raise
            else:
                break
        return self._state

    async def preview(self) -> None:
        """Count what a restore would change, without writing anything."""
        scan = await self._source.scan(self.index, everything=True)
        assert scan is not None, "everything was requested"
        current, plan = await self._plan_mailboxes(scan)
        await self._match_messages(scan, current, plan)
        result = self.result
        result.mailboxes = len(plan.write) + len(plan.surplus)
        result.expunged = sum(map(len, self.index.iter_surplus()))
        for each in self.index.iter_originals():
            if not each.copy_id:
                result.appended += 1
                result.new_bytes += each.message.size_bytes
        if not self._policy.is_partial:
            await self.documents.write(self._scripts.set_mailbox_ids(plan.ids, scan), dry_run=True)

    async def _run_pass(self, previous_state: str) -> str:
        if not previous_state:
            if self._policy.is_mirror:
                await self._target.fence()
            await self._target.repair_quota()
        scan = await self._source.scan(self.index, everything=not previous_state)
        if scan is None:
            return previous_state
        current, plan = await self._plan_mailboxes(scan)
        if scan.is_complete:
            self._messages.start_over()
            await self._match_messages(scan, current, plan)
        elif any(
            plan.ids.get(each.id) != self.mailbox_ids[each.id]
            for each in scan.mailboxes
            if each.id in self.mailbox_ids
        ):
            raise errors.MailboxNotFoundError("a mailbox was deleted during the copy")
        self.mailbox_ids = plan.ids
        await mailboxes.apply_plan(self._target, plan, current)
        self.result.mailboxes += len(plan.write)
        await self._messages.uids.start_pass(plan.ids, current)
        scan = self._scripts.set_mailbox_ids(plan.ids, scan)
        await self._scripts.update_existing(self._target)
        # Mail that arrives during a long copy must be filtered, and its scripts need the mailboxes.
        if not self._policy.is_partial:
            await self.documents.write(scan)
        if self._policy.keep:
            await self._add_keyword_spellings(scan.inbox)
        if self._on_found is not None:
            await self._report_pairs(self._on_found)
        await self._messages.uids.mark_incomplete(scan.mailboxes, plan.ids)
        await self._write_messages(scan, plan)
        if not self.result.damaged:  # A client may have the last copy of such a message.
            await self._messages.uids.mark_complete(scan.mailboxes, plan.ids)
        self.result.left = await mailboxes.remove_surplus(self._target, plan)
        self.result.mailboxes += len(plan.surplus) - len(self.result.left)
        self.documents.check_complete()
        return scan.state

    async def _plan_mailboxes(self, scan: SourceScan) -> tuple[list[Mailbox], MailboxPlan]:
        current = await self._target.client.list_mailboxes(
            self._target.account_id, consistency=Consistency.LINEARIZABLE
        )
        planner = MailboxPlanner(scan.mailboxes, current, self._policy)
        plan = planner.plan(self.mailbox_ids, self._start_modseq)
        for note in plan.notes:
            self.result.add_note(note)
        return current, plan

    async def _match_messages(
        self, scan: SourceScan, current: Sequence[Mailbox], plan: MailboxPlan
    ) -> None:
        policy, result, start_modseq = self._policy, self.result, self._start_modseq
        result.messages, result.kept = self.index.count_originals(), 0
        matcher = MessageMatcher(self._target, self.index, policy, plan)
        await matcher.list_target(current)
        if policy.is_mirror:
            await matcher.match_by_journal(self._journal)
        else:
            await matcher.match_by_content(scan.mailboxes, self._fetch_hashes)
            self._note_expiry(scan, current, plan)
        result.changed, result.deleted = max(result.changed, matcher.changed), matcher.deleted
        for each in self.index.iter_unmatched():
            for membership in each.memberships:
                self._messages.uids.exclude(membership.mailbox_id)
            is_new = start_modseq is not None and each.created_modseq > start_modseq
            if policy.keep or policy.is_mirror or is_new:
                result.kept += 1
            else:
                self.index.add_surplus(each.id)

    def _note_expiry(self, scan: SourceScan, current: Sequence[Mailbox], plan: MailboxPlan) -> None:
        """Name the existing mailboxes that receive messages and are going to expunge them."""
        copies = {each.id: each for each in current}
        rewritten = {each.id: each for each in plan.write if each.id in plan.ids}
        for original in scan.mailboxes:
            if (copy := copies.get(plan.ids.get(original.id, ""))) is None:
                continue
            messages = original.total_messages + copy.total_messages
            restored = rewritten.get(original.id, copy)
            for warning in describe_expiry(restored, self._policy.default_ages, messages):
                if any(self.index.iter_pending(original.id)):
                    self.result.add_note(warning)

    async def _write_messages(self, scan: SourceScan, plan: MailboxPlan) -> None:
        # A resumed copy may lack the UIDLs of messages that are already in their mailbox.
        has_all_uidls = not scan.is_complete and not any(
            documents.get_kind(each) is documents.UIDLS for each in scan.documents
        )
        for mailbox in scan.mailboxes:
            for page in self.index.iter_pending(mailbox.id):
                await self._messages.fill(page, mailbox.id, plan.ids[mailbox.id])
                if mailbox.id == INBOX_ID and has_all_uidls:
                    await self._copy_uidls([each.message.id for each in page])
            await self._messages.uids.finish_mailbox(mailbox, plan.ids[mailbox.id])
            if mailbox.id == INBOX_ID and not has_all_uidls:
                for ids in self.index.iter_original_ids(INBOX_ID):
                    await self._copy_uidls(ids)
        await self._messages.update_copies(plan)
        await self._messages.expunge_surplus()

    async def _copy_uidls(self, original_ids: Sequence[str]) -> None:
        if documents.UIDLS.get_treatment(self._policy.operation) is Treatment.TRANSLATE:
            originals = map(self.index.find_original, original_ids)
            pairs = [(each.message, each.copy_id) for each in originals if each and each.copy_id]
            self.result.add_note(await copy_uidls(self._source, self._target, self._policy, pairs))

    async def _add_keyword_spellings(self, inbox: Mailbox) -> None:
        """Add the keyword spellings of the source to an INBOX whose own attributes are kept."""
        if documents.KEYWORD_SPELLINGS.get_treatment(self._policy.operation) is not Treatment.SKIP:
            spellings = KeywordSpellings(self._target.client, self._target.account_id)
            await spellings.register(parse_spellings(inbox.attributes).values())

    async def _report_pairs(self, callback: PairsCallback) -> None:
        pairs: list[tuple[Message, str]] = []
        for each in self.index.iter_originals():
            if each.copy_id:
                pairs.append((each.message, each.copy_id))
            if len(pairs) == PAGE_ROWS:
                await callback(pairs)
                pairs = []
        await callback(pairs)
