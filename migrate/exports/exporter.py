"""Exports an account to a directory. Running the export again applies only the changes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from mailraft.client.paths import split_paths
from mailraft.common.errors import FileError, SettingsError
from mailraft.common.progress import show_progress
from mailraft.migrate.exports.files_target import EmlTarget, MaildirTarget
from mailraft.migrate.exports.mbox_target import MboxTarget, ThunderbirdTarget
from mailraft.migrate.exports.target import ExportTarget
from mailraft.migrate.files import INBOX, ExportFormat, IndexEntry
from mailraft.wire import errors

if TYPE_CHECKING:
    from mailraft.client import AsyncClient
    from mailraft.v1 import account_pb2, mailbox_pb2, message_pb2

PAGE_SIZE = 1000
# These limit the messages that are read before they are written.
BATCH_MESSAGES_MAX, BATCH_MAX_BYTES = 250, 32 * 1024 * 1024
CONCURRENT_FETCHES_MAX = 16  # This limits the reads of bodies that no page contains.
INBOX_ROLE = 1

_TARGETS: dict[ExportFormat, type[ExportTarget]] = {
    ExportFormat.MBOX: MboxTarget,
    ExportFormat.MAILDIR: MaildirTarget,
    ExportFormat.EML: EmlTarget,
    ExportFormat.THUNDERBIRD: ThunderbirdTarget,
}


def open_target(directory: Path, format_: ExportFormat, *, dry_run: bool = False) -> ExportTarget:
    """Open a directory as the target of an export in the given format.

    Raises SettingsError if the directory contains other files or an export in another format.
    """
    return _TARGETS[format_](directory, dry_run=dry_run)


@dataclass(slots=True)
class ExportReport:
    """The counts and notes that an export reports.

    Every message that was found is either exported by this run, was exported by an earlier run, or
    is skipped. A message in two mailboxes counts twice.
    """

    found: int = 0
    exported: int = 0
    before: int = 0  # Messages that an earlier run exported.
    changed: int = 0  # Previously exported messages whose flags or mailbox name changed.
    removed: int = 0
    skipped: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    scripts: int = 0  # The Sieve scripts that the export holds.
    documents: int = 0  # The other documents that the export holds.


class Exporter:
    """Exports the messages of one account to an export target.

    `mailbox` restricts the export to one mailbox, given by its ID, its slash-separated path or
    INBOX. If it is empty, all mailboxes are exported. `uidl_format` is the gateways'
    `pop3_uidl_format`, or empty for the default.
    """

    def __init__(
        self,
        client: AsyncClient,
        account: str,
        target: ExportTarget,
        mailbox: str = "",
        *,
        uidl_format: str = "",
    ) -> None:
        self._client, self._account = client, account
        self._target, self._mailbox, self._uidl_format = target, mailbox, uidl_format
        self._report = ExportReport()

    async def run(self) -> ExportReport:
        """Run the export and return its report.

        Raises SettingsError if the target contains the mail of another account.
        """
        try:
            await self._run()
        except OSError as error:
            if error.filename is not None:
                raise
            raise FileError(f"cannot write to {self._target.directory}: {error.strerror}") from None
        finally:
            self._target.close()
        self._report.changed, self._report.removed = self._target.changed, self._target.removed
        self._report.notes += self._target.notes
        return self._report

    async def _run(self) -> None:
        from mailraft.accounts.keywords import KeywordSpellings
        from mailraft.migrate.exports.documents import DocumentExporter
        from mailraft.migrate.exports.rights import export_rights

        account = await self._client.get_account(self._account)
        only_mailbox_id = ""
        if self._mailbox:
            only_mailbox_id = (await self._client.find_mailbox(self._account, self._mailbox)).id
        await self._check_owner(account)
        messages = await self._list_messages()
        mailboxes = await self._client.list_mailboxes(self._account)
        spellings = KeywordSpellings(self._client, self._account)
        await spellings.load(word for each in messages.values() for word in each.keywords)
        self._target.restore_keyword_case = spellings.restore_case
        paths = split_paths(mailboxes)
        chosen = [each for each in mailboxes if only_mailbox_id in ("", each.id)]
        entries_by_mailbox: dict[str, list[IndexEntry]] = {each.id: [] for each in chosen}
        mailbox_entries = {
            each.id: _build_mailbox_entry(account, each, paths[each.id]) for each in chosen
        }
        for message in messages.values():
            for membership in message.memberships:
                if mailbox_entry := mailbox_entries.get(membership.mailbox_id):
                    entries_by_mailbox[mailbox_entry.mailbox_id].append(
                        _build_message_entry(mailbox_entry, message, membership)
                    )
        messages.clear()
        self._report.found = sum(map(len, entries_by_mailbox.values()))
        with show_progress("exporting", self._report.found, in_bytes=False) as bar:
            for mailbox_id, mailbox_entry in mailbox_entries.items():
                entries = sorted(entries_by_mailbox.pop(mailbox_id), key=lambda each: each.uid)
                # A cluster that is older than 0.5.0 reports no documents, and cannot list them.
                if mailbox_entry.role == INBOX_ROLE and account.documents:
                    await self._add_uidls(mailbox_entry.uid_validity, entries)
                missing = self._target.sync_mailbox(mailbox_entry, entries)
                self._report.before += len(entries) - len(missing)
                bar.advance(len(entries) - len(missing))
                if self._target.dry_run:
                    self._report.exported += len(missing)
                    continue
                for group in _split_into_batches(missing):
                    await self._export(group)
                    bar.advance(len(group))
        subscribed = {paths[each.id] for each in mailboxes if each.subscribed}
        # The account does not use subscriptions, so list every mailbox.
        if subscribed <= {(INBOX,)}:
            subscribed = set(paths.values())
        self._target.finish(sorted(subscribed), whole=not self._mailbox)
        self._report.notes += await export_rights(self._client, account, self._target)
        if not self._mailbox:
            directory, layout = self._target.directory, self._target.document_layout
            documents = DocumentExporter(
                directory, layout, self._report, dry_run=self._target.dry_run
            )
            await documents.run(self._client, account)
        self._target.sync()

    async def _add_uidls(self, uid_validity: int, entries: list[IndexEntry]) -> None:
        """Put the saved POP3 UIDLs into the index entries of the INBOX."""
        from mailraft.accounts.uidls.saved_uidls import read_uidls
        from mailraft.accounts.uidls.uidl_format import DEFAULT_FORMAT, UidlFormat

        uidl_format = UidlFormat(self._uidl_format or DEFAULT_FORMAT)
        saved = await read_uidls(self._client, self._account, uid_validity)
        for index, each in enumerate(entries):
            if uidl := saved.get(each.uid):
                text = uidl.expand(uidl_format)
                entries[index] = replace(each, pop3_uidl=text, pop3_order=uidl.order)

    async def _check_owner(self, account: account_pb2.Account) -> None:
        """Raise SettingsError if the export target contains mail of a different account."""
        directory = self._target.directory
        identity = (account.account_id, account.created_time_ms)
        for each in self._target.previous_entries:
            if each.account and (each.account, each.account_created_ms) != identity:
                owner = f"account {each.account!r}"
                if each.account == account.account_id:
                    owner = f"an earlier {owner}, which was deleted or belongs to another cluster"
                raise SettingsError(
                    f"{directory} contains the mail of {owner}", "export to a different directory"
                )
        # Exports by version 0.3.0 and earlier did not record the account.
        without_account = [each for each in self._target.previous_entries if not each.account][
            :PAGE_SIZE
        ]
        if without_account:
            ids = list({each.message_id for each in without_account})
            messages_by_id = {each.id: each for each in await self._get_messages(ids)}
            same = [
                (each.size_bytes, each.internal_time_ms)
                == (
                    messages_by_id[each.message_id].size_bytes,
                    messages_by_id[each.message_id].internal_time_ms,
                )
                for each in without_account
                if each.message_id in messages_by_id
            ]
            if not same or not all(same):
                problem = f"{directory} contains mail that is not in account {account.account_id!r}"
                raise SettingsError(problem, "export to a different directory")

    async def _list_messages(self) -> dict[str, message_pb2.Message]:
        """Return all messages of the account by ID.

        Messages that changed during the listing are read again, so that a message that was moved
        between mailboxes in the meantime is not missed.
        """
        from mailraft.client import ObjectType

        since = self._client.session.state_of(self._account)
        messages: dict[str, message_pb2.Message] = {}
        for mailbox in await self._client.list_mailboxes(self._account):
            with contextlib.suppress(errors.MailboxNotFoundError):
                listed = self._client.iter_messages(self._account, mailbox.id, page_size=PAGE_SIZE)
                async for message in listed:
                    messages[message.id] = message
        more = True
        while more:
            page = await self._client.list_changes(
                self._account, since, types=[ObjectType.MESSAGE], page_size=PAGE_SIZE
            )
            for changes in page.changes:
                changed = [*changes.created, *changes.updated]
                for message_id in (*changed, *changes.destroyed):
                    messages.pop(message_id, None)
                messages |= {each.id: each for each in await self._get_messages(changed)}
            since, more = page.new_state, page.more
        return messages

    async def _get_messages(self, ids: list[str]) -> list[message_pb2.Message]:
        """Return the messages with the given IDs, omitting those that no longer exist."""
        return [each async for each in self._client.iter_selected_messages(self._account, ids)]

    async def _export(self, group: list[IndexEntry]) -> None:
        ids = [each.message_id for each in group]
        bodies = await self._client.fetch_small_bodies(self._account, ids)
        others = [each for each in group if each.message_id not in bodies]
        for start in range(0, len(others), CONCURRENT_FETCHES_MAX):
            some = others[start : start + CONCURRENT_FETCHES_MAX]
            for each, raw in zip(some, await asyncio.gather(*map(self._fetch, some)), strict=True):
                if raw is not None:
                    bodies[each.message_id] = raw
        fetched = [(each, bodies[each.message_id]) for each in group if each.message_id in bodies]
        self._target.add(fetched)
        self._report.exported += len(fetched)

    async def _fetch(self, entry: IndexEntry) -> bytes | None:
        """Return the bytes of a message, or None if it has been deleted or is corrupt."""
        from mailraft.client import IntegrityError

        try:
            return await self._client.fetch_body(self._account, entry.message_id)
        except errors.MessageNotFoundError:
            self._report.found -= 1
            return None
        except (errors.DataLossError, IntegrityError) as error:
            location = f"in {'/'.join(entry.mailbox)}, UID {entry.uid}"
            self._report.skipped.append(f"{entry.message_id}: {error} ({location})")
            return None


def _build_mailbox_entry(
    account: account_pb2.Account, mailbox: mailbox_pb2.Mailbox, path: tuple[str, ...]
) -> IndexEntry:
    return IndexEntry(
        file="",
        size_bytes=0,
        sha256="",
        mailbox=(INBOX,) if mailbox.role == INBOX_ROLE else path,
        role=mailbox.role,
        mailbox_id=mailbox.id,
        uid_validity=mailbox.uid_validity,
        uid=mailbox.uid_next,
        account=account.account_id,
        account_created_ms=account.created_time_ms,
    )


def _build_message_entry(
    mailbox: IndexEntry, message: message_pb2.Message, membership: message_pb2.Membership
) -> IndexEntry:
    return replace(
        mailbox,
        size_bytes=message.size_bytes,
        keywords=tuple(message.keywords),
        deleted=membership.deleted,
        internal_time_ms=message.internal_time_ms,
        message_id=message.id,
        thread_id=message.thread_id,
        uid_validity=membership.uid_validity,
        uid=membership.uid,
    )


def _split_into_batches(entries: list[IndexEntry]) -> Iterator[list[IndexEntry]]:
    """Split index entries into batches whose message bodies are held in memory together."""
    group: list[IndexEntry] = []
    size_bytes = 0
    for entry in entries:
        exceeds_limit = size_bytes + entry.size_bytes > BATCH_MAX_BYTES
        if group and (len(group) >= BATCH_MESSAGES_MAX or exceeds_limit):
            yield group
            group, size_bytes = [], 0
        group.append(entry)
        size_bytes += entry.size_bytes
    if group:
        yield group
