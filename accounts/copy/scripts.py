"""Gives the Sieve scripts of a copy the IDs that their mailboxes have in the target."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from mailraft.accounts.copy.index import CopyIndex
from mailraft.accounts.copy.policy import CopyPolicy, CopyResult
from mailraft.accounts.copy.source import CopySource, SourceScan
from mailraft.accounts.copy.target import CopyTarget
from mailraft.accounts.scripts.mailbox_ids import translate_mailbox_ids
from mailraft.accounts.scripts.store import SCRIPTS_PREFIX
from mailraft.client import Consistency, PutDocument
from mailraft.v1.document_pb2 import Document
from mailraft.v1.message_pb2 import Message


class ScriptTranslator:
    """A CopySource that returns the scripts of another source with the target's mailbox IDs."""

    def __init__(self, source: CopySource, policy: CopyPolicy, result: CopyResult) -> None:
        self._source = source
        self._policy = policy
        self._result = result
        self._new_ids: dict[str, str] = {}
        self._script_documents: set[str] = set()  # The scripts that have been read so far.

    @property
    def identity(self) -> str:
        return self._source.identity

    async def scan(self, index: CopyIndex, *, everything: bool) -> SourceScan | None:
        return await self._source.scan(index, everything=everything)

    async def read_small_bodies(self, messages: Sequence[Message]) -> dict[str, bytes]:
        return await self._source.read_small_bodies(messages)

    async def read_body(self, message: Message) -> bytes | None:
        return await self._source.read_body(message)

    async def read_documents(self, names: Sequence[str]) -> dict[str, Document]:
        found = dict(await self._source.read_documents(names))
        for name in names:
            if name.startswith(SCRIPTS_PREFIX) and name in found:
                self._script_documents.add(name)
                found[name] = self._translate(found[name])
            else:
                self._script_documents.discard(name)
        return found

    def set_mailbox_ids(self, copy_ids: Mapping[str, str], scan: SourceScan) -> SourceScan:
        """Set the ID of each mailbox's copy, and return a scan with the documents to write.

        A script of a live source may name a mailbox that only a later pass finds, so the scripts
        are written again whenever the mailboxes change.
        """
        new_ids = dict(copy_ids)
        if self._policy.same_account:
            new_ids = {old: new for old, new in copy_ids.items() if old != new}
        has_changed = new_ids != self._new_ids
        self._new_ids = new_ids
        if scan.is_complete or not has_changed:
            return scan
        return replace(scan, documents={*scan.documents, *self._script_documents})

    async def update_existing(self, target: CopyTarget) -> None:
        """Make the scripts that an account has kept find its deleted and restored mailboxes."""
        if not (self._policy.same_account and self._new_ids):
            return
        listing = target.client.list_documents(
            target.account_id,
            SCRIPTS_PREFIX,
            with_content=True,
            consistency=Consistency.LINEARIZABLE,
        )
        async for script in listing:
            content = self._translate(script).content
            if content != script.content:
                change = PutDocument(script.name, content, if_etag=script.etag)
                self._result.documents += await target.write_documents([change])

    def _translate(self, script: Document) -> Document:
        # Within one account, an ID that is left as it is still names the same mailbox or none.
        keep_others = self._policy.same_account
        if keep_others and not self._new_ids:
            return script
        content, problem = translate_mailbox_ids(
            script.content, self._new_ids, keep_others=keep_others
        )
        if problem:
            name = script.name.removeprefix(SCRIPTS_PREFIX)
            self._result.add_note(f'the Sieve script "{name}" {problem}')
        translated = Document()
        translated.CopyFrom(script)
        translated.content = content
        return translated
