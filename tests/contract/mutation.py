"""Mutation tests for the mail store's invariants, run by `make contract-mutants`.

Each mutant changes a line of node/mailstore that enforces an invariant, and names the test that
must then fail. The code of functions is replaced in place, so the mutation applies wherever they
were imported.
"""

from __future__ import annotations

import contextlib
import io
import os
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
from tests.support.mutated import mutated

TEST_DIRECTORY = Path(__file__).parent


@dataclass(frozen=True)
class Mutant:
    """A change to the source that breaks an invariant, and the test that must detect it."""

    invariant: int  # The invariant's number in docs/design/invariants.md.
    promise: str  # The guarantee that the mutant breaks.
    module: str  # The module name, relative to node/mailstore.
    old: str
    new: str
    test: str  # The test as file::name, without the test_ prefixes and .py.


MUTANTS = (
    Mutant(
        1,
        "UIDs are never reused",
        "messages.memberships",
        "mailbox.total_messages -= 1",
        "mailbox.total_messages -= 1; mailbox.uid_next = min(mailbox.uid_next, uid)",
        "expunging::uids_are_never_reused",
    ),
    Mutant(
        2,
        "UIDNEXT changes only when a message is added",
        "messages.memberships",
        "mailbox.highest_modseq = account.modseq",
        "mailbox.highest_modseq = account.modseq; mailbox.uid_next += 1",
        "expunging::removing_messages_does_not_change_uidnext",
    ),
    Mutant(
        3,
        "a recreated mailbox has a new UIDVALIDITY",
        "accounts.account_change",
        "next_value = self.record.last_uid_validity + 1",
        "next_value = 1",
        "mailboxes::a_recreated_mailbox_has_a_new_identity",
    ),
    Mutant(
        3,
        "a recreated account has higher UIDVALIDITYs",
        "accounts.accounts",
        "record.last_uid_validity = max(command.last_uid_validity, tombstone.last_uid_validity)",
        "pass",
        "deleting_accounts::a_recreated_account_starts_above_the_old_counters",
    ),
    Mutant(
        4,
        "every change has a higher MODSEQ",
        "accounts.account_change",
        "self.record.modseq = self.modseq",
        "self.record.modseq = max(1, self.record.modseq)",
        "changes_and_limits::every_change_has_a_higher_modseq",
    ),
    Mutant(
        5,
        "destroyed messages are reported",
        "messages.expunge",
        "account.record_destroyed(_MESSAGE, snapshot.message, thread=snapshot.thread)",
        "pass",
        "expunging::an_undeleted_message_is_reported_as_created",
    ),
    Mutant(
        5,
        "vanished UIDs are reported",
        "queries.changes_rows",
        'txn.put(keys.vanished_record(prefix, mailbox, modseq, uid), b"")',
        "pass",
        "expunging::expunge_by_uid_affects_one_mailbox",
    ),
    Mutant(
        5,
        "changes are retained for thirty days",
        "maintenance.run_task",
        "if change.time_ms > oldest_ms or",
        "if",
        "maintenance::changes_are_retained_for_thirty_days",
    ),
    Mutant(
        6,
        "a conditional change skips modified messages",
        "messages.keywords",
        "selected.modseq > command.unchanged_since",
        "False",
        "keywords::a_conditional_change_touches_exactly_the_unmodified",
    ),
    Mutant(
        6,
        "UNCHANGEDSINCE 0 is a valid condition",
        "messages.keywords",
        'command.HasField("unchanged_since") and',
        "command.unchanged_since > 0 and",
        "keywords::zero_is_a_value_of_unchanged_since",
    ),
    Mutant(
        7,
        "concurrent keyword additions both apply",
        "messages.keywords",
        "(set(before.keywords) - self.remove) | self.add",
        "self.add",
        "keywords::concurrent_additions_leave_both",
    ),
    Mutant(
        7,
        "the Deleted flag is per mailbox",
        "messages.memberships",
        "    membership.deleted = deleted",
        "    for each in message.memberships:\n        each.deleted = deleted",
        "keywords::the_deleted_flag_is_per_mailbox",
    ),
    Mutant(
        8,
        "the quota is never exceeded",
        "messages.messages",
        "0 < record.quota_bytes * factor < used_bytes",
        "False",
        "changes_and_limits::quota_is_exact",
    ),
    Mutant(
        8,
        "expunged messages use no quota",
        "messages.expunge",
        "record.used_bytes -= snapshot.size_bytes",
        "pass",
        "expunging::undelete_restores_the_message",
    ),
    Mutant(
        8,
        "an upload must fit in the quota",
        "messages.uploads",
        "0 < account.quota_bytes < account.used_bytes + arguments.size_bytes",
        "False",
        "uploading::the_quota_holds_for_uploads",
    ),
    Mutant(
        8,
        "an uploaded message counts against the quota",
        "messages.blobs",
        "        position.ordinal,\n        blob.size_bytes,",
        "        position.ordinal,\n        0,",
        "uploading::the_quota_holds_for_uploads",
    ),
    Mutant(
        9,
        "the unseen count equals a full scan",
        "messages.memberships",
        "mailbox.unseen_messages += unseen",
        "pass",
        "keywords::unseen_is_exact",
    ),
    Mutant(
        10,
        "a moved message is in one mailbox",
        "messages.moves",
        "            memberships.leave(account, message, source_membership)",
        "            pass",
        "moving::a_move_neither_loses_nor_duplicates_messages",
    ),
    Mutant(
        11,
        "a rejected append changes nothing",
        "machine",
        "context.txn.begin()\n    reply = handler(context, arguments)\n    context.txn.commit()",
        "reply = handler(context, arguments)",
        "adding_mail::a_batch_append_is_all_or_nothing",
    ),
    Mutant(
        12,
        "fetched bytes are the appended bytes",
        "messages.blobs",
        "context.body_base + body.ordinal",
        "context.body_base",
        "adding_mail::fetched_bytes_are_the_appended_bytes",
    ),
    Mutant(
        12,
        "upload parts are stored in order",
        "messages.uploads",
        "upload is None or arguments.offset_bytes != stored_bytes",
        "upload is None",
        "uploading::a_part_must_have_the_next_offset",
    ),
    Mutant(
        13,
        "a rename applies to child mailboxes",
        "accounts.mailbox_change",
        "mailbox.parent, mailbox.name = parent, name",
        "mailbox.parent, mailbox.name = parent, name; "
        "[_drop_name(account, account.edit_existing_mailbox(n)) "
        "for n in _list_children(account, mailbox.mailbox)]",
        "mailboxes::renaming_a_parent_renames_the_children",
    ),
    Mutant(
        13,
        "a rename removes the old path",
        "accounts.mailbox_change",
        "    _drop_name(account, mailbox)\n    mailbox.parent",
        "    mailbox.parent",
        "mailboxes::a_mailbox_moves_with_its_children",
    ),
    Mutant(
        14,
        "no body outlives its references",
        "messages.blobs",
        "    blob.references -= 1",
        "    pass",
        "maintenance::no_unreferenced_body_outlives_its_grace",
    ),
    Mutant(
        14,
        "unreferenced new bodies are freed",
        "machine",
        "blobs.free_unreferenced(context)",
        "pass",
        "maintenance::no_unreferenced_body_outlives_its_grace",
    ),
    Mutant(
        14,
        "a referenced body is kept",
        "messages.blobs",
        "    blob.references += 1",
        "    blob.references = 1",
        "deleting_accounts::the_bodies_of_a_deleted_account_are_freed",
    ),
    Mutant(
        14,
        "an aborted upload is freed",
        "messages.uploads",
        "            blobs.release_part(txn, part.index, part.ordinal, now_ms)",
        "            pass",
        "uploading::a_dropped_upload_leaves_nothing",
    ),
    Mutant(
        14,
        "an evicted upload is freed",
        "messages.uploads",
        "        blobs.expire_upload(context.txn, prefix, victim.record, context.now_ms)",
        "        pass",
        "uploading::the_oldest_upload_is_evicted",
    ),
    Mutant(
        14,
        "an incomplete upload expires",
        "messages.uploads",
        "    task_queue.enqueue(context.txn, upload.expires_ms, task_queue.EXPIRE_UPLOADS, prefix)",
        "    pass",
        "uploading::an_unreferenced_upload_expires",
    ),
    Mutant(
        14,
        "all parts of a large message are freed with it",
        "messages.blobs",
        "bodies.update(((part.index, part.ordinal), None) for part in blob.parts)",
        "pass",
        "uploading::a_message_keeps_all_its_parts",
    ),
    Mutant(
        15,
        "an upload's request id identifies one content",
        "messages.uploads",
        "(upload.size_bytes, upload.sha256) != (arguments.size_bytes, arguments.sha256)",
        "False",
        "uploading::a_request_id_identifies_one_upload",
    ),
    Mutant(
        15,
        "a retry returns the same reply",
        "shard_clock",
        "txn.put(keys.request(bucket, request_id, account), record)",
        "pass",
        "retries::a_retry_returns_the_same_reply",
    ),
    Mutant(
        16,
        "no account can read another account's blobs",
        "messages.blobs",
        "blob is None or txn.get(access) is None",
        "blob is None",
        "changes_and_limits::no_account_can_read_the_blobs_of_another",
    ),
    Mutant(
        17,
        "replicas agree byte for byte",
        "machine",
        "now_ms = shard_clock.advance(txn, command.time_ms)",
        "now_ms = __import__('time').monotonic_ns()",
        "determinism::replaying_the_log_yields_the_same_state",
    ),
    Mutant(
        18,
        "a recreated account is a later incarnation",
        "accounts.accounts",
        "max(record.creation_index, tombstone.creation_index + 1)",
        "record.creation_index",
        "deleting_accounts::a_recreated_account_starts_above_the_old_counters",
    ),
    Mutant(
        19,
        "acknowledged mail is listed",
        "messages.memberships",
        "txn.put(keys.received_index(prefix, number, message.internal_time_ms, uid), target)",
        "pass",
        "pages::every_order_lists_all_once",
    ),
    Mutant(
        20,
        "a stale etag is rejected",
        "documents.commands",
        "change.if_object != current",
        "False",
        "document_model::documents_match_the_model",
    ),
    Mutant(
        20,
        "an expired document is absent",
        "documents.rows",
        "0 < record.expire_ms <= now_ms",
        "False",
        "document_model::documents_match_the_model",
    ),
    Mutant(
        20,
        "a deleted account leaves no due entry",
        "accounts.account_delete",
        "return document_rows.clear(txn, prefix, budget)",
        "return budget",
        "document_model::documents_match_the_model",
    ),
    Mutant(
        21,
        "only an open pack gains bodies",
        "cold.commands",
        "pack is None or pack.state != cold_pb2.PACK_STATE_OPEN",
        "pack is None",
        "cold_model::cold_storage_matches_the_model",
    ),
    Mutant(
        21,
        "a pack with bodies does not die",
        "cold.packs",
        "if not pack.live_bodies:",
        "if pack.live_bodies < 2:",
        "cold_model::cold_storage_matches_the_model",
    ),
    Mutant(
        21,
        "only a dead pack is forgotten",
        "cold.commands",
        "pack.state == cold_pb2.PACK_STATE_DEAD",
        "pack.state != cold_pb2.PACK_STATE_OPEN",
        "cold_model::cold_storage_matches_the_model",
    ),
    Mutant(
        21,
        "a recall stores the body again",
        "cold.commands",
        "txn.restore_body(body.index, body.ordinal, carried)",
        "pass",
        "cold_model::cold_storage_matches_the_model",
    ),
    Mutant(
        22,
        "a deleted body does not become cold",
        "cold.commands",
        "txn.get(keys.blob(index, ordinal)) is None",
        "False",
        "cold_model::cold_storage_matches_the_model",
    ),
    Mutant(
        22,
        "a deleted body leaves its pack",
        "messages.blobs",
        "if has_cold_bodies:",
        "if False:",
        "cold_model::cold_storage_matches_the_model",
    ),
)


def fails(*tests: str) -> bool:
    """Run the given tests in this process, and return whether any of them fails."""
    parts = [test.split("::") for test in tests]
    nodes = [f"{TEST_DIRECTORY / f'test_{file}.py'}::test_{name}" for file, name in parts]
    with contextlib.redirect_stdout(io.StringIO()) as output:
        code = pytest.main(["-q", "-x", "-p", "no:cacheprovider", "-p", "no:xdist", *nodes])
    if code not in {pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED}:
        raise RuntimeError(f"{nodes} were not run:\n{output.getvalue()}")
    return code == pytest.ExitCode.TESTS_FAILED


def is_detected(mutant: Mutant) -> bool:
    """Apply a mutant, and return whether its test detects it."""
    with mutated(f"mailraft.node.mailstore.{mutant.module}", (mutant.old, mutant.new)):
        return fails(mutant.test)


def main() -> int:
    """Run all mutants and print a line for each. Return 1 if any mutant survives."""
    # The mutants change only the state machine, so the tests do not need to run against a node.
    os.environ["MAILRAFT_CONTRACT_LEVELS"] = "machine"
    survivors = 0
    if fails(*dict.fromkeys(mutant.test for mutant in MUTANTS)):
        print("the tests fail without any mutant, so mutation testing would be meaningless")
        return 1
    for mutant in MUTANTS:
        detected = is_detected(mutant)
        survivors += not detected
        verdict = f"detected by test_{mutant.test.partition('::')[2]}" if detected else "SURVIVES"
        print(f"{mutant.invariant:2}  {mutant.promise:48} {verdict}", flush=True)
    print(f"{len(MUTANTS)} mutants, {survivors} survive")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
