"""Records a lesson for each message that a user copies or moves into or out of Junk."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from mailraft.accounts.lessons import (
    LESSONS_PER_WRITE_MAX,
    LESSONS_PREFIX,
    Verdict,
    build_entry_ref,
    store_lessons,
)
from mailraft.accounts.queue.entries import EntryRef
from mailraft.accounts.special_use import infer_role
from mailraft.client import AsyncClient, Consistency, MailboxRole, errors
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.queue.service import WorkQueue
from mailraft.v1 import common_pb2, mailbox_pb2
from mailraft.wire.limits import MAILBOX_DEPTH_MAX

log = logging.getLogger(__name__)

# Names such as "Bulk" and "Werbung" are ambiguous, and a wrong lesson harms all users.
_JUNK_NAMES: Final = ("junk", "spam")


def is_junk(mailbox: mailbox_pb2.Mailbox) -> bool:
    """Return whether a mailbox has the role Junk, or has no role but an unambiguous name."""
    if mailbox.role:
        return int(mailbox.role) == MailboxRole.JUNK
    return not mailbox.parent_id and mailbox.name.lower() in _JUNK_NAMES


def may_hold_unwanted_mail(mailbox: mailbox_pb2.Mailbox, path: Sequence[str]) -> bool:
    """Return whether a client may use a mailbox for deleted mail or spam, whatever role it has.

    Clients that ignore special-use attributes create their own mailboxes, such as "Deleted
    Messages" and "Junk E-mail".
    """
    roles = (int(mailbox.role), infer_role(tuple(path[:1])), infer_role(tuple(path[:2])))
    return MailboxRole.TRASH in roles or MailboxRole.JUNK in roles


class LessonRecorder:
    """Stores lessons in the queue. It never waits for rspamd."""

    def __init__(
        self,
        client: AsyncClient,
        queue: WorkQueue,
        metrics: GatewayMetrics,
        log_name: Callable[[str], str],
    ) -> None:
        self._client, self._queue, self._metrics, self._log_name = client, queue, metrics, log_name

    async def record_transfer(
        self,
        account_id: str,
        incarnation: str,
        batches: Iterable[common_pb2.UidSet],
        source_id: str,
        target: mailbox_pb2.Mailbox,
        target_path: Sequence[str],
    ) -> None:
        """Record the lessons of a COPY or MOVE. Raises MailraftError if the store fails.

        Call this before the command changes anything, so that no crash can lose a lesson.
        """
        if not is_junk(target) and may_hold_unwanted_mail(target, target_path):
            return
        client = self._client.for_incarnation(account_id, incarnation)
        source = await client.get_mailbox(account_id, source_id, consistency=Consistency.LEASE)
        if is_junk(source) == is_junk(target):
            return
        verdict = Verdict.SPAM if is_junk(target) else Verdict.HAM
        if verdict is Verdict.HAM and await _is_below_trash_or_junk(client, account_id, target):
            return
        ref = build_entry_ref(account_id, incarnation)
        for batch in batches:
            blob_ids = await _read_blob_ids(client, account_id, batch)
            for start in range(0, len(blob_ids), LESSONS_PER_WRITE_MAX):
                await self._store(
                    client, ref, blob_ids[start : start + LESSONS_PER_WRITE_MAX], verdict
                )
        self._queue.notify(ref)

    async def _store(
        self, client: AsyncClient, ref: EntryRef, blob_ids: Sequence[str], verdict: Verdict
    ) -> None:
        stored, reason = blob_ids, ""
        try:
            await store_lessons(client, ref, dict.fromkeys(blob_ids, verdict))
        except errors.FeatureNotEnabledError:
            stored, reason = [], "spam learning needs `mailraft upgrade finalize`"
        except errors.LimitReachedError as error:
            # A pending lesson must still be replaced, because it may teach the opposite.
            names = [LESSONS_PREFIX + each for each in blob_ids]
            pending = await client.get_documents(
                ref.account_id, names, consistency=Consistency.LEASE
            )
            stored, reason = [each.removeprefix(LESSONS_PREFIX) for each in pending], str(error)
            if stored:
                await store_lessons(client, ref, dict.fromkeys(stored, verdict))
        self._metrics.lessons.labels(verdict, "queued").inc(len(stored))
        if dropped := len(blob_ids) - len(stored):
            self._metrics.lessons.labels(verdict, "not_queued").inc(dropped)
            account = {"account": self._log_name(ref.account_id)}
            log.warning("%d lessons are dropped: %s", dropped, reason, extra=account)


async def _is_below_trash_or_junk(
    client: AsyncClient, account_id: str, mailbox: mailbox_pb2.Mailbox
) -> bool:
    """Return whether an ancestor of a mailbox has the special use Trash or Junk."""
    # The limit is needed because concurrent renames can change the hierarchy between the reads.
    for _ in range(MAILBOX_DEPTH_MAX):
        if not mailbox.parent_id:
            break
        mailbox = await client.get_mailbox(
            account_id, mailbox.parent_id, consistency=Consistency.LEASE
        )
        if int(mailbox.role) in {MailboxRole.TRASH, MailboxRole.JUNK}:
            return True
    return False


async def _read_blob_ids(
    client: AsyncClient, account_id: str, uid_set: common_pb2.UidSet
) -> list[str]:
    messages = client.iter_selected_messages(account_id, uid_set, consistency=Consistency.LEASE)
    return list(dict.fromkeys([each.blob_id async for each in messages]))
