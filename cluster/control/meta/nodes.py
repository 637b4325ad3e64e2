"""The meta group's commands that add or register a node, update its version and address, and
change its state or weight.
"""

from __future__ import annotations

import re

from mailraft.cluster.control.meta.state import FINISHED
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.internal.v1 import meta_pb2
from mailraft.node.common.interfaces import get_node_number
from mailraft.node.engine import keys
from mailraft.node.mailstore.errors import MailstoreError, bad_field_error, limit_reached_error
from mailraft.node.mailstore.transaction import Transaction
from mailraft.v1 import cluster_pb2, error_pb2
from mailraft.wire import feature_levels

NODES_MAX = 4_096  # Removed nodes do not count.
WEIGHT_MAX_MILLI = 100_000
LABEL_MAX_CHARS = 63
ADDRESS_MAX_CHARS = 261  # A host name of up to 253 characters, plus a port.
_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_ACTIVE, _DRAINING = cluster_pb2.NODE_STATE_ACTIVE, cluster_pb2.NODE_STATE_DRAINING
_DRAINED, _REMOVED = cluster_pb2.NODE_STATE_DRAINED, cluster_pb2.NODE_STATE_REMOVED
_LEAVING = cluster_pb2.NODE_STATE_DECOMMISSIONING
# For each state, the states from which it can be entered. Setting the current state is a no-op.
_ALLOWED_PREVIOUS = {
    _ACTIVE: {cluster_pb2.NODE_STATE_UNSPECIFIED, _DRAINING, _DRAINED, _LEAVING},
    _DRAINING: {_ACTIVE, _DRAINED},
    _DRAINED: {_DRAINING},
    _LEAVING: {_ACTIVE, _DRAINING, _DRAINED},
    _REMOVED: {_ACTIVE, _DRAINING, _DRAINED, _LEAVING},
}


def edit_head(transaction: Transaction) -> meta_pb2.MetaHeadRecord:
    """Return the head record for editing in place. Rejects with NO_LEADER before the bootstrap."""
    record = transaction.edit(keys.CLUSTER_HEAD, meta_pb2.MetaHeadRecord)
    if record is None:
        raise MailstoreError(
            error_pb2.ERROR_REASON_NO_LEADER, "the cluster is not bootstrapped yet"
        )
    return record


def put(transaction: Transaction, node: cluster_pb2.Node) -> None:
    transaction.edit_or_create(keys.cluster_node(node.id), meta_pb2.MetaNodeRecord).node.CopyFrom(
        node
    )


def read(transaction: Transaction, number: int) -> cluster_pb2.Node:
    """Return a node by number. Rejects with NODE_NOT_FOUND if it is unknown or was removed."""
    record = transaction.read(keys.cluster_node(number), meta_pb2.MetaNodeRecord)
    if record is None or record.node.state == _REMOVED:
        raise MailstoreError(error_pb2.ERROR_REASON_NODE_NOT_FOUND, f"there is no node {number}")
    return record.node


def admit(transaction: Transaction, command: meta_pb2.MetaCommand, _: int) -> meta_pb2.MetaReply:
    return _admit(transaction, command.admit_node.node)


def _admit(transaction: Transaction, request: cluster_pb2.Node) -> meta_pb2.MetaReply:
    _check_form(request)
    head = edit_head(transaction)
    # An older leader proposes the field without knowing it, and older replicas ignore it.
    witness = request.witness and head.feature_level >= feature_levels.WITNESSES
    members = _list_members(transaction)
    for existing in members:
        if existing.name == request.name and existing.address == request.address:
            if witness and not existing.witness:
                raise MailstoreError(
                    error_pb2.ERROR_REASON_NODE_EXISTS,
                    f"node {existing.id} is a full node, which cannot become a witness",
                )
            return meta_pb2.MetaReply(node=existing)
        _reject_duplicate(existing, "name", request.name)
        _reject_duplicate(existing, "address", request.address)
    if len(members) >= NODES_MAX:
        raise limit_reached_error("nodes", NODES_MAX)
    admitted = cluster_pb2.Node(
        id=head.next_node_id,
        name=request.name,
        address=request.address,
        zone=request.zone,
        host=request.host,
        state=_ACTIVE,
        weight_milli=request.weight_milli or 1_000,
        version=request.version,
        witness=witness,
    )
    head.next_node_id += 1
    head.epoch += 1
    put(transaction, admitted)
    return meta_pb2.MetaReply(node=admitted)


def register(transaction: Transaction, command: meta_pb2.MetaCommand, _: int) -> meta_pb2.MetaReply:
    """Bind a node's name to a volume. Of two volumes that compete for it, the first one wins."""
    request = command.register_node.node
    head = edit_head(transaction)
    _check_form(request)
    if not 1 <= len(request.registration_id) <= LABEL_MAX_CHARS:
        raise bad_field_error(f"node.registration_id: must have 1 to {LABEL_MAX_CHARS} characters")
    existing = read(transaction, request.id) if request.id else _admit(transaction, request).node
    if existing.name != request.name:
        raise bad_field_error(f"node.name: node {existing.id} has the name {existing.name}")
    if existing.registration_id not in (command.register_node.previous_id, request.registration_id):
        raise MailstoreError(
            error_pb2.ERROR_REASON_NODE_EXISTS, f"another volume has registered as {existing.name}"
        )
    for other in _list_members(transaction):
        if other.id != existing.id:
            _reject_duplicate(other, "address", request.address)
    registered = cluster_pb2.Node()
    registered.CopyFrom(existing)
    registered.registration_id = request.registration_id
    registered.address = request.address
    registered.zone = request.zone
    registered.host = request.host
    if registered != existing:
        put(transaction, registered)
        head.epoch += 1
    return meta_pb2.MetaReply(node=registered)


def describe(transaction: Transaction, command: meta_pb2.MetaCommand, _: int) -> meta_pb2.MetaReply:
    request = command.describe_node
    existing = read(transaction, request.node_id)
    address = request.address or existing.address
    if existing.registration_id:  # The report may be from before the node registered.
        address = existing.address
    if (existing.version, existing.address) == (request.version, address):
        return meta_pb2.MetaReply(node=existing)
    _check_address(address)
    for other in _list_members(transaction):
        if other.id != existing.id:
            _reject_duplicate(other, "address", address)
    record = transaction.edit(keys.cluster_node(request.node_id), meta_pb2.MetaNodeRecord)
    assert record is not None
    record.node.version, record.node.address = request.version, address
    edit_head(transaction).epoch += 1
    return meta_pb2.MetaReply(node=record.node)


def set_state(
    transaction: Transaction, command: meta_pb2.MetaCommand, _: int
) -> meta_pb2.MetaReply:
    request = command.set_node_state
    return meta_pb2.MetaReply(node=change_state(transaction, request.node_id, request.state))


def set_weight(
    transaction: Transaction, command: meta_pb2.MetaCommand, _: int
) -> meta_pb2.MetaReply:
    """Change a node's weight. It cannot be 0, because a decommission is what empties a node."""
    request = command.set_node_weight
    if not 1 <= request.weight_milli <= WEIGHT_MAX_MILLI:
        raise bad_field_error(f"weight_milli: must be from 1 to {WEIGHT_MAX_MILLI}")
    existing = read(transaction, request.node_id)
    if existing.weight_milli == request.weight_milli:
        return meta_pb2.MetaReply(node=existing)
    record = transaction.edit(keys.cluster_node(request.node_id), meta_pb2.MetaNodeRecord)
    assert record is not None
    record.node.weight_milli = request.weight_milli
    edit_head(transaction).epoch += 1
    return meta_pb2.MetaReply(node=record.node)


def change_state(
    transaction: Transaction, number: int, state: cluster_pb2.NodeState.ValueType
) -> cluster_pb2.Node:
    """Change a node's state. Rejects with BAD_FIELD if the transition is not allowed."""
    existing = read(transaction, number)
    if existing.state == state:
        return existing
    if state not in _ALLOWED_PREVIOUS or existing.state not in _ALLOWED_PREVIOUS[state]:
        current = cluster_pb2.NodeState.Name(existing.state).removeprefix("NODE_STATE_")
        raise bad_field_error(f"node_id: node {number} is {current}")
    if state == _REMOVED:
        _check_empty(transaction, number)
    record = transaction.edit(keys.cluster_node(number), meta_pb2.MetaNodeRecord)
    assert record is not None
    record.node.state = state
    edit_head(transaction).epoch += 1
    return record.node


def promote(transaction: Transaction, number: int) -> None:
    """Make a witness node a full node. Its existing replicas remain witnesses until replaced."""
    if not read(transaction, number).witness:
        raise bad_field_error(f"promote.node_id: node {number} is not a witness")
    record = transaction.edit(keys.cluster_node(number), meta_pb2.MetaNodeRecord)
    assert record is not None
    record.node.witness = False
    edit_head(transaction).epoch += 1


def _check_empty(transaction: Transaction, number: int) -> None:
    """Reject the removal of a node that has a replica or is the destination of a move."""
    for _, value in transaction.scan(*keys.CLUSTER_SHARDS):
        shard = meta_pb2.MetaShardRecord.FromString(value).shard
        if any(replica.node_id == number for replica in shard.replicas):
            raise _build_in_use_error(f"node {number} still has a replica of shard {shard.id}")
    for _, value in transaction.scan(*keys.CLUSTER_JOBS):
        record = meta_pb2.MetaJobRecord.FromString(value)
        if record.job.state not in FINISHED and get_node_number(record.new_replica_id) == number:
            raise _build_in_use_error(f"job {record.job.id} is moving a replica to node {number}")


def _build_in_use_error(message: str) -> MailstoreError:
    return MailstoreError(error_pb2.ERROR_REASON_JOB_CONFLICT, message)


def _list_members(transaction: Transaction) -> list[cluster_pb2.Node]:
    all_nodes = (
        meta_pb2.MetaNodeRecord.FromString(value).node
        for _, value in transaction.scan(*keys.CLUSTER_NODES)
    )
    return [node for node in all_nodes if node.state != _REMOVED]


def _reject_duplicate(existing: cluster_pb2.Node, field_name: str, value: str) -> None:
    if getattr(existing, field_name) == value:
        raise MailstoreError(
            error_pb2.ERROR_REASON_NODE_EXISTS,
            f"node {existing.id} already has the {field_name} {value}",
        )


def _check_address(address: str) -> None:
    try:
        split_address(address)
    except ValueError as error:
        raise bad_field_error(f"node.address: {error}") from None
    if len(address) > ADDRESS_MAX_CHARS or any(each.isspace() for each in address):
        raise bad_field_error(
            f"node.address: must have at most {ADDRESS_MAX_CHARS} characters and no whitespace"
        )


def _check_form(node: cluster_pb2.Node) -> None:
    if not _NAME.fullmatch(node.name):
        raise bad_field_error("node.name: must be 1 to 63 characters of a-z, 0-9 and -")
    _check_address(node.address)
    if len(node.zone) > LABEL_MAX_CHARS or len(node.host) > LABEL_MAX_CHARS:
        raise bad_field_error(
            f"node.zone: zone and host must have at most {LABEL_MAX_CHARS} characters"
        )
    if node.weight_milli > WEIGHT_MAX_MILLI:
        raise bad_field_error(f"node.weight_milli: must be at most {WEIGHT_MAX_MILLI}")
