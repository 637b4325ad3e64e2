"""NamePointerService, with which nodes write the pointers of a shard and list its names."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from mailraft.internal.v1 import command_pb2, name_pointer_service_pb2_grpc, record_pb2
from mailraft.internal.v1 import name_pointer_service_pb2 as pb
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts import name_pointers, tombstones
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import logins, queries
from mailraft.node.mailstore.splits import ownership
from mailraft.node.replica.shard import Replica
from mailraft.node.services import read_levels, stale_routes, validate
from mailraft.node.services.base import Context, HandlerCall, NodeBackend
from mailraft.node.services.reading.documents import GetDocuments
from mailraft.node.services.writing import mutations
from mailraft.v1 import common_pb2, document_pb2, error_pb2
from mailraft.wire import errors, target_pointers
from mailraft.wire.addresses import (
    ascii_domain,
    fold,
    get_base_name,
    is_valid_domain,
    needs_pointer,
)
from mailraft.wire.documents import DOMAINS
from mailraft.wire.name_search import WEB_ACCOUNT
from mailraft.wire.reserved_attributes import RENAME_COPY
from mailraft.wire.slots import compute_slot
from mailraft.wire.tokens import encode_incarnation

PAGE_NAMES: Final = 200
PAGE_POINTERS: Final = 1_000  # A page ends early with the name that reaches this number.
FOLDED_NAME_MAX_BYTES: Final = 4_096
ATTEMPT_TIMEOUT_S: Final = 2.0

_Request = (
    pb.WritePointersRequest | pb.ScanNamesRequest | pb.ReadDomainRequest | pb.DescribeNamesRequest
)


def build_pointer(name: str) -> command_pb2.NamePointer:
    """Return the pointer to an account or alias."""
    folded = fold(name)
    return command_pb2.NamePointer(base_name=get_base_name(folded), folded_name=folded, name=name)


def build_target_pointers(
    holder: str, targets: Sequence[str], stored: Sequence[str] = ()
) -> list[command_pb2.NamePointer]:
    """Return the pointers for the targets of a name, except those that `stored` targets have."""
    needed = target_pointers.list_stored_keys(holder, targets)
    missing = needed - target_pointers.list_stored_keys(holder, stored)
    return [
        command_pb2.NamePointer(base_name=base_name, folded_name=key, name=holder)
        for base_name, key in sorted(missing)
    ]


def read_targets(view: View, name: str) -> Sequence[str]:
    """Return the targets of an alias or the forwarding addresses of an account, if it exists."""
    # Unlike get(), this does not evict the rows that deliveries need from the view's cache.
    [stored] = view.get_many([keys.account_record(account_key_prefix(name))])
    if stored is not None:
        record = record_pb2.AccountRecord.FromString(stored)
        return name_pointers.list_forwarding_targets(record.attributes)
    return logins.get_alias(view, name).targets if logins.has_alias(view, name) else ()


class NamePointerService(name_pointer_service_pb2_grpc.NamePointerServiceServicer):
    """Implements NamePointerService of mailraft.internal.v1, also for callers in this node."""

    def __init__(self, node: NodeBackend) -> None:
        self._node = node

    async def WritePointers(
        self, request: pb.WritePointersRequest, context: Context
    ) -> pb.WritePointersResponse:
        try:
            return await self.write(request)
        except errors.MailraftError as error:
            await errors.abort(context, error)

    async def ScanNames(
        self, request: pb.ScanNamesRequest, context: Context
    ) -> pb.ScanNamesResponse:
        try:
            return await self.scan(request)
        except errors.MailraftError as error:
            await errors.abort(context, error)

    async def ReadDomain(
        self, request: pb.ReadDomainRequest, context: Context
    ) -> pb.ReadDomainResponse:
        try:
            return await self.read_domain(request)
        except errors.MailraftError as error:
            await errors.abort(context, error)

    async def DescribeNames(
        self, request: pb.DescribeNamesRequest, context: Context
    ) -> pb.DescribeNamesResponse:
        try:
            return await self.describe(request)
        except errors.MailraftError as error:
            await errors.abort(context, error)

    async def describe(self, request: pb.DescribeNamesRequest) -> pb.DescribeNamesResponse:
        """Return the current status of some names."""
        replica, call = self._begin(request)
        if len(request.names) > PAGE_NAMES:
            raise validate.bad_field_error("names", f"must have at most {PAGE_NAMES} entries")
        for name in request.names:
            validate.check_account_id(name)
        point = await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=call.deadline_s)
        slots = ownership.read_slots(point.view)
        if any(compute_slot(name) not in slots for name in request.names):
            raise stale_routes.make_error(self._node.cluster, replica.group, "was split")
        statuses = [_read_status(point.view, name) for name in request.names]
        return pb.DescribeNamesResponse(statuses=statuses)

    async def read_domain(self, request: pb.ReadDomainRequest) -> pb.ReadDomainResponse:
        """Return the current record of a domain."""
        _, call = self._begin(request)
        if not is_valid_domain(request.domain):
            raise validate.bad_field_error("domain", "must be a domain name")
        read = document_pb2.GetDocumentsRequest(
            account_id=WEB_ACCOUNT, names=[DOMAINS.prefix + ascii_domain(request.domain)]
        )
        read.read_options.consistency = common_pb2.CONSISTENCY_LINEARIZABLE
        try:
            found = (await GetDocuments(read, call)).documents
        except MailstoreError as rejection:
            if rejection.reason != error_pb2.ERROR_REASON_ACCOUNT_NOT_FOUND:
                raise errors.UnavailableError(str(rejection)) from None
            return pb.ReadDomainResponse()
        return pb.ReadDomainResponse(content=found[0].content if found else b"")

    async def write(self, request: pb.WritePointersRequest) -> pb.WritePointersResponse:
        """Commit an update, unless the local replica has applied all of it already."""
        update, (replica, call) = request.update, self._begin(request)
        if len(update.pointers) > PAGE_NAMES:
            raise validate.bad_field_error("pointers", f"must have at most {PAGE_NAMES} entries")
        for each in update.pointers:
            validate.check_account_id(each.name)
            validate.check_size(each.folded_name, "folded_name", FOLDED_NAME_MAX_BYTES, minimum=0)
        if not replica.leadership.leading:
            raise replica.not_leader_error()
        if not _is_applied(replica.view, update):
            command = command_pb2.Command(update_name_pointers=update)
            mutations.unwrap_reply(await mutations.propose(replica, command, call))
        return pb.WritePointersResponse()

    async def scan(self, request: pb.ScanNamesRequest) -> pb.ScanNamesResponse:
        """Return the pointers for one page of the names in the local replica."""
        replica, _ = self._begin(request)
        if replica.stopped or name_pointers.read_rounds(replica.view).started_round < request.round:
            raise replica.lagging_error("it has not applied the start of the round")
        slots = ownership.read_slots(replica.view)
        if request.end_slot > slots.stop:
            raise stale_routes.make_error(
                self._node.cluster, replica.group, "was split during a round"
            )
        page = list(islice(_scan_names(replica.view, request.after, slots), PAGE_NAMES))
        response = pb.ScanNamesResponse(next_after=page[-1][1] if len(page) == PAGE_NAMES else b"")
        for name, key in page:
            if needs_pointer(name):
                response.pointers.append(build_pointer(name))
            if name_pointers.includes_targets(request.round):
                targets = read_targets(replica.view, name)
                response.pointers.extend(build_target_pointers(name, targets))
            if len(response.pointers) >= PAGE_POINTERS:
                response.next_after = key
                break
        return response

    def _begin(self, request: _Request) -> tuple[Replica, HandlerCall]:
        if request.cluster_id != self._node.cluster.cluster_id:
            raise validate.bad_field_error("cluster_id", "must be that of this node's cluster")
        call = HandlerCall(self._node, self._node.now_s() + ATTEMPT_TIMEOUT_S)
        return read_levels.find_shard_replica(request.shard, 0, call), call


def _is_applied(view: View, update: command_pb2.UpdateNamePointers) -> bool:
    rounds = name_pointers.read_rounds(view)
    return (
        rounds.started_round >= update.started_round
        and rounds.completed_round >= update.completed_round
        and update.end_slot <= ownership.read_slots(view).stop
        # A pointer that has a value is marked for removal, so it must be written again.
        and all(view.get(name_pointers.get_key(each)) == b"" for each in update.pointers)
    )


def is_rename_copy(account: record_pb2.AccountRecord) -> bool:
    """Return whether an account is the copy of a rename that has not finished."""
    return any(each.key == RENAME_COPY for each in account.attributes)


def _read_status(view: View, name: str) -> pb.NameStatus:
    prefix = account_key_prefix(name)
    status = pb.NameStatus(is_alias=logins.has_alias(view, name))
    [stored] = view.get_many([keys.account_record(prefix)])
    if stored is not None:
        account = record_pb2.AccountRecord.FromString(stored)
        status.incarnation = encode_incarnation(account.restore_epoch, account.creation_index)
        status.is_rename_copy = is_rename_copy(account)
    targets = read_targets(view, name)
    if len(targets) <= target_pointers.TARGETS_MAX:
        status.targets.extend(targets)
    if deleted := tombstones.read(view, prefix):
        status.deleted_incarnation = encode_incarnation(
            deleted.restore_epoch, deleted.creation_index
        )
    return status


def _scan_names(view: View, after: bytes, slots: range) -> Iterator[tuple[str, bytes]]:
    """Yield the names that follow a key, each with its key.

    Deleted accounts are included, because the resolution of aliases reads their deletion times.
    Those with archived tombstones are included while their names are known.
    """
    if after < keys.SHARD_ROWS:
        yield from queries.scan_account_names(
            view, after[keys.ACCOUNT_HEADER_BYTES :].decode(), slots
        )
        after = b""
    first, end = keys.RECENT_DELETIONS
    if after < end:
        for key, _ in view.scan(max(first, after + b"\0"), end):
            _, prefix = keys.parse_recent_deletion(key)
            yield keys.parse_account(prefix).decode(), key
        after = b""
    for key, name, _ in logins.scan_aliases(view, after, slots=slots):
        yield name, key
