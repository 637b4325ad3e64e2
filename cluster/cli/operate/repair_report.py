"""Formats the result of `mailraft check repair` as text and as JSON."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator, Sequence

from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.cli import describe
from mailraft.cluster.control import damage
from mailraft.cluster.ops.lost_mail import LostMail
from mailraft.cluster.ops.scrub_watch import NodeScrubResult
from mailraft.internal.v1 import audit_service_pb2 as pb
from mailraft.internal.v1 import repair_pb2
from mailraft.wire import tokens

_MESSAGE_KINDS = (pb.LOST_REFERENCE_KIND_MESSAGE, pb.LOST_REFERENCE_KIND_EXPUNGED)
_RUNBOOK = "docs/runbooks/corrupt-node.md"
# JSON output keeps the released state words, because scripts compare them.
_STATE_WORDS = {"whole": "intact", "reads": "scrubbing"}


def format_report(results: Sequence[NodeScrubResult], lost: Sequence[LostMail]) -> str:
    """Return a line for each node, damaged replica and lost message, and then the next steps."""
    lines: list[str] = []
    for node in results:
        lines.append(_format_node(node))
        lines += (f"  {node.node} {damage.describe_damage([each])}" for each in node.replicas)
        if node.scrub is not None:
            lines += (f"  {each}" for each in node.scrub.unchecked_packs)
    for shard in lost:
        head = f"{describe.format_shard_name(shard.shard)}: {shard.bodies} message bodies are lost"
        if any(len(each.bodies) > 1 for each in shard.references):
            messages = sum(each.kind in _MESSAGE_KINDS for each in shard.references)
            head += f", which affects {messages} messages (each part of a large one is a body)"
        if shard.error:
            head += f", and their messages were not listed: {shard.error}"
        lines.append(head)
        lines += (f"  {format_reference(each)}" for each in shard.references)
    return "\n".join([*lines, *_iter_advice(results, lost)])


def report_to_json(
    verdict: str, results: Sequence[NodeScrubResult], lost: Sequence[LostMail]
) -> dict[str, object]:
    return {
        "status": verdict,
        "nodes": [_node_to_json(each) for each in results],
        "lost": [
            {
                "shard": each.shard,
                "bodies": each.bodies,
                "error": each.error,
                "references": [reference_to_json(reference) for reference in each.references],
            }
            for each in lost
        ],
        "commands": _list_restore_commands(lost),
    }


def _format_node(node: NodeScrubResult) -> str:
    scrub = node.scrub
    found = f"{node.found} found in this run"
    if scrub is None:
        return f"{node.node}: {node.state}, {found}"
    verdict, comma, rest = node.state.partition(",")
    if verdict == "whole" and not node.is_checked:
        verdict = "not checked"
    state = _STATE_WORDS.get(verdict, verdict) + comma + rest
    if scrub.damaged_replicas and not scrub.lost_packs:
        state = "damaged"  # The following lines have the details.
    read = f"last pass read {scrub.completed_bytes >> 20} MiB, {scrub.errors} errors so far"
    repairs = f", {scrub.disk_repairs} repairs on this disk" if scrub.disk_repairs else ""
    return f"{node.node}: {state}, {read}, {found}{repairs}"


def format_reference(reference: pb.LostReference) -> str:
    if reference.kind == pb.LOST_REFERENCE_KIND_UNREFERENCED:
        return f"body {' '.join(_list_body_ids(reference))}, which no account refers to"
    fields = [f"upload of {reference.size_bytes} bytes"]
    if reference.kind in _MESSAGE_KINDS:
        is_expunged = reference.kind == pb.LOST_REFERENCE_KIND_EXPUNGED
        noun = "expunged message" if is_expunged else "message"
        fields = [f"{noun} {tokens.format_message_id(reference.message)}"]
        if reference.mailboxes:
            fields.append(f"in {' and '.join(reference.mailboxes)}")
        fields.append(f"received {_format_received(reference.internal_time_ms)}")
    if reference.subject:
        # The quoting keeps a line break in a subject from forging a line of the report.
        fields.append(f"subject {json.dumps(reference.subject, ensure_ascii=False)}")
    if reference.parts > 1:
        fields.append(f"{len(reference.bodies)} of {reference.parts} parts lost")
    return f"{reference.account_id}: {', '.join(fields)}"


def _format_received(time_ms: int) -> str:
    try:
        return format_time(time_ms - time_ms % 1000)
    except OverflowError, ValueError:  # A client chooses the date of a message that it appends.
        return "at an invalid time"


def _iter_advice(results: Sequence[NodeScrubResult], lost: Sequence[LostMail]) -> Iterator[str]:
    if commands := _list_restore_commands(lost):
        yield "A running backup service restores the bodies that its store has. Otherwise, run:"
        yield from (f"  {each}" for each in commands)
    replicas = [each for node in results for each in node.replicas]
    if any(each.state == damage.IRREPARABLE for each in replicas):
        yield f"Keep the data directory of a replica that cannot be repaired, and see {_RUNBOOK}."
    if any(map(damage.is_repair_pending, replicas)):
        yield (
            "The nodes continue their repairs. Start those that are down, check the disks, and run "
            "this command again."
        )


def _list_restore_commands(lost: Sequence[LostMail]) -> list[str]:
    references = (each for shard in lost for each in shard.references)
    accounts = sorted({each.account_id for each in references if each.kind in _MESSAGE_KINDS})
    return [
        f"mailraft restore account {shlex.quote(each)} --keep-new --store STORE"
        for each in accounts
    ]


def _list_body_ids(reference: pb.LostReference) -> list[str]:
    return [f"{each.index}-{each.ordinal}" for each in reference.bodies]


def _node_to_json(node: NodeScrubResult) -> dict[str, object]:
    scrub = node.scrub
    if scrub is None:
        return {"node": node.node, "state": node.state, "found": node.found, "checked": False}
    return {
        "node": node.node,
        "state": node.state,
        "found": node.found,
        "checked": node.is_checked,
        "passes": scrub.passes,
        "completed_time_ms": scrub.completed_ms,
        "completed_bytes": scrub.completed_bytes,
        "errors": scrub.errors,
        "waiting": list(scrub.waiting),
        "fetching": list(scrub.fetching),
        "repairs_completed": scrub.repairs_completed,
        "disk_repairs": scrub.disk_repairs,
        "unchecked_packs": list(scrub.unchecked_packs),
        "kept_copies": list(scrub.kept_copies),
        "damaged_replicas": [_replica_to_json(each) for each in node.replicas],
    }


def _replica_to_json(replica: repair_pb2.ReplicaDamage) -> dict[str, object]:
    names = {number: name for name, number in repair_pb2.DamageState.items()}
    state = describe.format_enum(names.get(replica.state, "UNKNOWN"), "DAMAGE_STATE_")
    return {
        "shard": replica.group,
        "state": state.replace("_", "-"),
        "cause": replica.cause,
        "missing_bodies": replica.missing_bodies,
        "lost_bodies": replica.lost_bodies,
    }


def reference_to_json(reference: pb.LostReference) -> dict[str, object]:
    kind = pb.LostReferenceKind.Name(reference.kind)
    is_message = reference.kind in _MESSAGE_KINDS
    return {
        "kind": describe.format_enum(kind, "LOST_REFERENCE_KIND_"),
        "account": reference.account_id or None,
        "message": tokens.format_message_id(reference.message) if is_message else None,
        "mailboxes": list(reference.mailboxes),
        "internal_time_ms": reference.internal_time_ms if is_message else None,
        "subject": reference.subject,
        "size_bytes": reference.size_bytes,
        "parts": reference.parts,
        "lost_bodies": _list_body_ids(reference),
    }
