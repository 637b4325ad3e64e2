"""The methods of AsyncClient that read and write the documents of accounts."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import Unpack

from mailraft.client import calls
from mailraft.client.aio.base import ClientBase
from mailraft.client.documents import DocumentChange, build_changes
from mailraft.client.options import Consistency, ReadArgs, WriteArgs
from mailraft.v1 import document_pb2
from mailraft.wire import errors, feature_levels, limits


class DocumentCalls(ClientBase):
    """The part of the client API that manages documents, the named values of an account."""

    async def get_documents(
        self, account_id: str, names: Sequence[str], **args: Unpack[ReadArgs]
    ) -> dict[str, document_pb2.Document]:
        """Return documents with their content, by name. Absent and expired ones are omitted.

        Up to 512 names and 3 MiB are read at one account state. More take several calls, and
        `deadline_s` applies to each of them.
        """
        found, _ = await self._get_documents(account_id, names, args)
        return found

    async def _get_documents(
        self, account_id: str, names: Sequence[str], args: ReadArgs
    ) -> tuple[dict[str, document_pb2.Document], int]:
        """Return documents by name, and the time of the replica that has read the last ones."""
        pending = list(calls.require_list(names, "names"))
        found: dict[str, document_pb2.Document] = {}
        while True:
            request = document_pb2.GetDocumentsRequest(
                account_id=account_id, names=pending[: limits.DOCUMENTS_PER_CALL_MAX]
            )
            try:
                response: document_pb2.GetDocumentsResponse = await self._read(request, args)
            except errors.UnimplementedError:
                if await self._may_have_documents(args):
                    raise
                return found, 0
            found.update((document.name, document) for document in response.documents)
            pending[: limits.DOCUMENTS_PER_CALL_MAX] = response.remaining_names
            if not pending:
                return found, response.time_ms

    async def get_document_with_time(
        self, account_id: str, name: str, **args: Unpack[ReadArgs]
    ) -> tuple[document_pb2.Document | None, int]:
        """Return a document or None, and the time in ms of the replica that has read it.

        A worker can compare the due time with that time instead of relying on its own clock. The
        time is 0 if the node is older than 0.7.0.
        """
        request = document_pb2.GetDocumentsRequest(account_id=account_id, names=[name])
        response: document_pb2.GetDocumentsResponse = await self._read(request, args)
        return next(iter(response.documents), None), response.time_ms

    async def list_documents(
        self,
        account_id: str,
        prefix: str = "",
        *,
        with_content: bool = False,
        page_size: int = 0,
        **args: Unpack[ReadArgs],
    ) -> AsyncGenerator[document_pb2.Document]:
        """Yield the documents whose names start with `prefix`, in the order of their names.

        A document that exists during the whole iteration is yielded exactly once. `deadline_s`
        applies to each page.
        """
        page_token = ""
        while True:
            request = document_pb2.ListDocumentsRequest(
                account_id=account_id,
                prefix=prefix,
                with_content=with_content,
                page_size=page_size,
                page_token=page_token,
            )
            try:
                response: document_pb2.ListDocumentsResponse = await self._read(request, args)
            except errors.UnimplementedError:
                if await self._may_have_documents(args):
                    raise
                return
            for document in response.documents:
                yield document
            page_token = response.next_page_token
            if not page_token:
                return

    async def write_documents(
        self, account_id: str, changes: Sequence[DocumentChange], **args: Unpack[WriteArgs]
    ) -> str:
        """Apply changes atomically, and return the new etag of the documents put or updated.

        One call takes at most 512 changes to distinct documents and 3 MiB of content. A call
        without changes only records its request_id.

        Raises EtagMismatchError if a precondition fails, with the name in metadata["document"].
        Raises LimitReachedError if a collection is full, and FeatureNotEnabledError below feature
        level 4.
        """
        request = document_pb2.WriteDocumentsRequest(
            account_id=account_id, changes=build_changes(changes)
        )
        await self._require_feature_level(feature_levels.DOCUMENTS, args)
        response: document_pb2.WriteDocumentsResponse = await self._write(request, args)
        return calls.require_level_met(response.served, response.etag)

    async def find_due_shards(
        self,
        shards: Iterable[int],
        collections: Sequence[str],
        *,
        due_by_time_ms: int = 0,
        deadline_s: float | None = None,
    ) -> list[int]:
        """Return those of the shards in which `list_due_documents` may find something.

        This takes one call per node instead of one per shard, and `deadline_s` applies to each.
        The result includes the shards that could not be checked, for example because a node is
        down or runs a release before 0.8.0. A document that was written just now may be missed.
        """
        args = ReadArgs(consistency=Consistency.LEASE)  # Such a read goes to the leader.
        if deadline_s is not None:
            args["deadline_s"] = deadline_s
        unchecked = set(shards)
        due: set[int] = set()
        while unchecked:
            request = document_pb2.ListDueDocumentsRequest(
                shard=min(unchecked),
                read_options=self._build_read_options("", args),
                collections=calls.require_list(collections, "collections"),
                due_by_time_ms=due_by_time_ms,
                page_size=1,
                check_led_shards=True,
            )
            try:
                response: document_pb2.ListDueDocumentsResponse = await self._send(
                    request, self._get_deadline_s(args)
                )
            except errors.MailraftError:
                break  # The listing of each remaining shard reports its own error.
            checked = unchecked.intersection(response.checked_shards)
            if not checked:
                break
            due |= checked.intersection(response.due_shards)
            unchecked -= checked
        return sorted(due | unchecked)

    async def list_due_documents(
        self,
        shard: int,
        collections: Sequence[str],
        *,
        due_by_time_ms: int = 0,
        with_content: bool = False,
        page_size: int = 0,
        **args: Unpack[ReadArgs],
    ) -> AsyncGenerator[document_pb2.DueDocument]:
        """Yield the due documents of some collections in all accounts of a shard, earliest first.

        `due_by_time_ms` defaults to the replica's current time. The default read consistency level
        is the cluster's, because session consistency applies only to single accounts. `deadline_s`
        applies to each page.
        """
        page_token = ""
        while True:
            request = document_pb2.ListDueDocumentsRequest(
                shard=shard,
                read_options=self._build_read_options("", args),
                collections=calls.require_list(collections, "collections"),
                due_by_time_ms=due_by_time_ms,
                with_content=with_content,
                page_size=page_size,
                page_token=page_token,
            )
            try:
                response: document_pb2.ListDueDocumentsResponse = await self._send(
                    request, self._get_deadline_s(args)
                )
            except errors.UnimplementedError:
                if await self._may_have_documents(args):
                    raise
                return
            for due in response.documents:
                yield due
            page_token = response.next_page_token
            if not page_token:
                return

    async def _may_have_documents(self, args: ReadArgs) -> bool:
        """Return whether documents can exist although a server did not know the call.

        A node older than 0.5.0 belongs to a cluster without documents, but an older router can
        serve a cluster that has them.
        """
        needed = feature_levels.DOCUMENTS
        return await self._find_feature_level(needed, args) >= needed
