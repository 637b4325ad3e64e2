"""Exports an account's Sieve scripts in Dovecot's layout, and its other documents to one file."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from mailraft.accounts.queue.entries import now_ms
from mailraft.accounts.scripts import out_of_office
from mailraft.accounts.scripts.store import ACTIVE_DOCUMENT, SCRIPTS_PREFIX
from mailraft.common.file_status import is_file, is_symlink
from mailraft.migrate.document_files import (
    SCRIPT_SUFFIX,
    DocumentEntry,
    DocumentLayout,
    read_document_entries,
)
from mailraft.migrate.files import write_file
from mailraft.wire.documents import is_portable, is_queued_mail

if TYPE_CHECKING:
    from mailraft.client import AsyncClient
    from mailraft.migrate.exports.exporter import ExportReport
    from mailraft.v1 import account_pb2

FILE_NAME_MAX_BYTES = 255


class DocumentExporter:
    """Synchronizes the scripts and the document file of an export directory with an account."""

    def __init__(
        self,
        directory: Path,
        layout: DocumentLayout,
        report: ExportReport,
        *,
        dry_run: bool = False,
    ) -> None:
        self._layout, self._report, self._dry_run = layout, report, dry_run
        self._scripts = directory / layout.scripts
        self._link, self._listing = directory / layout.active, directory / layout.documents
        self._reply_script = directory / layout.out_of_office
        self._temporary = directory / ".documents.tmp"

    async def run(self, client: AsyncClient, account: account_pb2.Account) -> None:
        """Export the documents, and remove the scripts that only an earlier export wrote."""
        if not self._dry_run:
            # An interrupted run may have left a symbolic link, which a write would follow.
            self._temporary.unlink(missing_ok=True)
        previous = self._list_exported_scripts()
        entries, scripts, active = [], set[str](), ""
        queued_mails = 0
        # A cluster that is older than 0.5.0 reports no documents, and cannot list them.
        if account.documents:
            async for each in client.list_documents(account.account_id, with_content=True):
                if each.name == ACTIVE_DOCUMENT:
                    active = each.content.decode(errors="replace")
                elif each.name.startswith(SCRIPTS_PREFIX):
                    name = each.name.removeprefix(SCRIPTS_PREFIX)
                    if self._write_script(name, each.content):
                        scripts.add(name)
                        entries.append(DocumentEntry(each.name))
                elif is_portable(each.name):
                    entries.append(
                        DocumentEntry(
                            each.name, each.content, each.expire_time_ms, each.due_time_ms
                        )
                    )
                queued_mails += is_queued_mail(each.name)
        if not self._dry_run:
            self._finish(entries, scripts, previous, active)
        self._write_reply_script(entries)
        self._report.scripts = len(scripts)
        self._report.documents = len(entries) - len(scripts)
        if queued_mails:
            self._report.notes.append(
                f"{queued_mails} outgoing mails are still in the queue, and are not exported"
            )

    def _finish(
        self, entries: list[DocumentEntry], scripts: set[str], previous: set[str], active: str
    ) -> None:
        """Write the link to the active script and the document file, and remove old scripts."""
        if scripts or previous:
            self._write_link(active if active in scripts else "")
        for name in previous - scripts:
            (self._scripts / (name + SCRIPT_SUFFIX)).unlink(missing_ok=True)
        if previous and not scripts:
            with suppress(OSError):  # Dovecot keeps files of its own there.
                self._scripts.rmdir()
        if entries:
            lines = "".join(each.to_line() for each in entries)
            write_file(self._listing, lines.encode(), self._temporary)
        else:
            self._listing.unlink(missing_ok=True)

    def _write_reply_script(self, entries: list[DocumentEntry]) -> None:
        """Write the out-of-office reply as a script, unless it will never be sent again."""
        reply = out_of_office.OutOfOfficeReply()
        for each in entries:
            if each.name == out_of_office.DOCUMENT:
                with suppress(ValueError):  # Gateways do not send a damaged reply either.
                    reply = out_of_office.OutOfOfficeReply.decode(each.content)
        is_pending = reply.is_pending(now_ms())
        if is_pending:
            self._report.notes.append(
                "the account has an out-of-office reply, which Dovecot sends only if it runs "
                f"{self._reply_script.name} before the user's script"
            )
        if self._dry_run:
            return
        if is_pending:
            write_file(self._reply_script, reply.format_script().encode(), self._temporary)
        else:
            self._reply_script.unlink(missing_ok=True)

    def _list_exported_scripts(self) -> set[str]:
        if not is_file(self._listing):
            return set()
        names = (
            each.name.removeprefix(SCRIPTS_PREFIX)
            for each in read_document_entries(self._listing, [])
            if each.name.startswith(SCRIPTS_PREFIX)
        )
        return set(filter(_is_file_name, names))

    def _write_script(self, name: str, source: bytes) -> bool:
        if not _is_file_name(name):
            self._report.skipped.append(
                f"Sieve script {name!r}: the name is too long for a file, or contains a slash"
            )
            return False
        path = self._scripts / (name + SCRIPT_SUFFIX)
        # Dovecot compiles a script again whenever its modification time changes.
        if not self._dry_run and (not is_file(path) or path.read_bytes() != source):
            write_file(path, source, self._temporary)
        return True

    def _write_link(self, active: str) -> None:
        if active:
            self._temporary.symlink_to(f"{self._layout.scripts}/{active}{SCRIPT_SUFFIX}")
            self._temporary.replace(self._link)
        elif is_symlink(self._link):
            self._link.unlink()


def _is_file_name(script_name: str) -> bool:
    size_bytes = len((script_name + SCRIPT_SUFFIX).encode())
    return "/" not in script_name and size_bytes <= FILE_NAME_MAX_BYTES
