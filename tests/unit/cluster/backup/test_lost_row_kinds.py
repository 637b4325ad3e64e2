"""Tests that somebody has decided what becomes of the lost changes of each kind of stored data.

If one of these tests fails, a kind has been added. Make the restore after a forced recovery repeat
or name its lost changes (cluster/backup/restoring/lost_changes.py), unless it is derived from
others or belongs to no account. Then add it to its group here.
"""

from __future__ import annotations

import inspect

from mailraft.cluster.backup.restoring.lost_document_rules import REPORT_RULES
from mailraft.internal.v1 import record_pb2
from mailraft.node.engine import keys
from mailraft.wire import documents

# These are the names of the functions and constants that build keys.
REPEATED_ROWS = "message_record message_records blob BLOBS body cold_body document_content request"
COMPARED_ROWS = """
    account_record tombstone password last_login mailbox_record expunged_record grantee document
    alias ALIASES change archived_tombstone
"""
DERIVED_ROWS = """
    mailbox_name mailbox_role uid uid_mailbox received_index received_mailbox thread_key
    modseq_index vanished_record thread_member thread_record thread_task thread_tasks keyword
    deleted_mailbox_record mailbox_tombstone expunged_modseq_index expiry_index blob_access
    grant_summary document_summary document_expiry document_expiries due_documents due_position
    name_pointer name_pointers NAME_POINTERS_RECORD FEED_HEAD feed_record keywords NAME_POINTERS
    archive archived_spellings recent_deletion RECENT_DELETIONS TOMBSTONE_ARCHIVE_RECORD
"""
# An upload is no change until a message refers to it.
INTERNAL_ROWS = """
    upload NODE ERASURE_RECORD ARCHIVE_POSITIONS MISSING_BODIES group_record hard_state
    removed_group dropped_generations DROPPED_GENERATIONS fork_record FORK_RECORDS REMOVED_GROUPS
    GROUP_RECORDS log_entry SHARD_RECORD SHARD_CLOCK CLOCK_HISTORY RECOVERY_TIME SPLIT
    request_bucket request_count maintenance_task free_body dead_body DEAD_BODIES DERIVATION
    divergence_point divergence_points COLD_SHARD COLD_BODIES COLD_ROWS PACKS PACK_MEMBERS pack
    abandoned_pack ABANDONED_PACKS pack_member pack_members
"""
# docs/restore.md states that the changes of the cluster itself are not compared.
META_GROUP_ROWS = """
    CLUSTER_HEAD cluster_node cluster_shard cluster_job CLUSTER_NODES CLUSTER_SHARDS CLUSTER_JOBS
"""
NO_ROWS = "state_prefix account_prefix account_rows SHARD_ROWS skip_account prefix_end"

# Each record has the fields that a restore compares, and those that no person sets.
FIELDS = {
    record_pb2.AccountRecord: (
        "quota_bytes quota_messages attributes undelete_window_ms disabled",
        """format restore_epoch creation_index created_ms modseq used_bytes used_messages
        next_mailbox next_message last_uid_validity mailbox_count object_modseq trimmed_modseq
        trim_due_ms doomed_mailboxes kept_bytes kept_messages frozen_until_ms
        highest_merged_thread""",
    ),
    record_pb2.MailboxRecord: (
        "parent name role subscribed sort_order attributes retention",
        """format mailbox uid_validity uid_next highest_modseq created_modseq object_modseq
        total_messages unseen_messages deleted_messages size_bytes retention_due_ms
        role_changed_ms""",
    ),
    record_pb2.PasswordRecord: ("created_ms modseq", "format hash"),
    record_pb2.LastLoginRecord: ("disabled_modseq", "format time_ms"),
    record_pb2.AliasRecord: ("targets created_ms", "format"),
    record_pb2.GranteeRecord: ("kind name mailboxes rights", "format incarnation is_unlisted"),
    record_pb2.DocumentRecord: ("modseq expire_ms due_ms", "format size_bytes modified_ms"),
}


def builds_keys(name: str, value: object) -> bool:
    """Return whether a member of the module `keys` is a key or a range, or returns some."""
    if name.startswith(("_", "parse_")):
        return False
    if inspect.isfunction(value):
        return "bytes" in value.__annotations__["return"]
    return isinstance(value[0] if isinstance(value, tuple) else value, bytes)


def test_each_kind_of_row_is_repeated_compared_or_needs_neither():
    """A new kind of row cannot be lost silently."""
    groups = (REPEATED_ROWS, COMPARED_ROWS, DERIVED_ROWS, INTERNAL_ROWS, META_GROUP_ROWS, NO_ROWS)
    stored = [name for name, value in vars(keys).items() if builds_keys(name, value)]
    assert sorted(stored) == sorted(" ".join(groups).split())


def test_each_field_of_a_compared_row_is_compared_or_is_no_setting():
    """A new setting in an existing row cannot be lost silently."""
    for record, groups in FIELDS.items():
        assert sorted(record.DESCRIPTOR.fields_by_name) == sorted(" ".join(groups).split())


def test_each_kind_of_document_has_a_rule():
    """A restore would fail at a document without one."""
    kinds = {each for each in documents.KINDS if each.patterns}
    assert REPORT_RULES.keys() == {*kinds, documents.APPLICATION_DOCUMENTS}
