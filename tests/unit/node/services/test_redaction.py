"""No response to a delegate of single mailboxes has a stored thread ID or a hidden membership.

The places come from the protobuf descriptors, so a new field of messages must be redacted too.
"""

from google.protobuf import message_factory

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore.rights.delegate import Delegate
from mailraft.node.services.rights import guard, read_rules, redaction
from mailraft.v1 import message_pb2
from mailraft.wire import rights
from mailraft.wire.feature_levels import reachable
from shared_account import METHODS

READS_INBOX = Delegate(b"bob", (record_pb2.GranteeRecord(mailboxes=[1], rights=[rights.READ]),))
# These calls build their messages from an index of the readable mailboxes.
FROM_PARTIAL_INDEX = {"BatchGetThreads", "GetDisplayThread"}


def add_messages(holder, ancestors=()):
    """Put a message that is also in a hidden mailbox into each field that can hold one."""
    if holder.DESCRIPTOR is message_pb2.Message.DESCRIPTOR:
        holder.thread_id = "T1"
        holder.original_thread_id = "T2"
        for mailbox_id in ("F2", "F1", "F3"):
            holder.memberships.add(mailbox_id=mailbox_id)
        return [holder]
    added = []
    for field in holder.DESCRIPTOR.fields:
        if field.message_type not in (None, *ancestors) and holds_messages(field.message_type):
            value = getattr(holder, field.name)
            child = value.add() if field.is_repeated else value
            added += add_messages(child, (*ancestors, holder.DESCRIPTOR))
    return added


def holds_messages(descriptor):
    """Return whether a type is a message or can contain one."""
    return message_pb2.Message.DESCRIPTOR in reachable(descriptor)


def test_every_message_of_every_response_is_redacted():
    """The readable membership stays."""
    checked = set()
    for rpc in (read_rules.RULES.keys() | guard.DELEGATED_WRITES) - FROM_PARTIAL_INDEX:
        response = message_factory.GetMessageClass(METHODS[rpc][1].output_type)()
        messages = add_messages(response)
        redaction.redact_messages(response, READS_INBOX)
        for message in messages:
            assert message == message_pb2.Message(memberships=[{"mailbox_id": "F1"}]), rpc
            checked.add(rpc)
    assert checked >= {"GetMessage", "ListMessages", "SearchMessages", "ListQueryChanges"}
