"""Describes Raft messages in words, for readable transcripts."""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import get_node_number


def describe(frame: raft_pb2.ExchangeRequest, *, groups: bool = True) -> Iterator[str]:
    """Yield one line for each envelope in a frame. Heartbeats are omitted."""
    for envelope in frame.envelopes:
        group = f"g{envelope.group} " if groups else ""
        yield (
            f"n{get_node_number(envelope.from_replica)} -> n{get_node_number(envelope.to_replica)} "
            f"{group}t{envelope.term} {_body(envelope)}"
        )


def _body(envelope: raft_pb2.Envelope) -> str:
    kind = envelope.WhichOneof("body")
    match kind:
        case "request_vote":
            vote = envelope.request_vote
            name = "requests a pre-vote" if vote.pre_vote else "requests a vote"
            transfer_note = ", by transfer" if vote.transfer else ""
            return f"{name}, log ends at {vote.last_log_index}/t{vote.last_log_term}{transfer_note}"
        case "vote_reply":
            vote_reply = envelope.vote_reply
            name = "pre-vote" if vote_reply.pre_vote else "vote"
            return f"grants the {name}" if vote_reply.granted else f"rejects the {name}"
        case "append_entries":
            append = envelope.append_entries
            entries = " ".join(f"{entry.index}/t{entry.term}" for entry in append.entries)
            # Only a witness is sent these two fields.
            notes = f", replicated {append.replicated_index}" if append.replicated_index else ""
            notes += ", as a new base" if append.HasField("base_configuration") else ""
            return (
                f"appends [{entries}] after {append.prev_log_index}/t{append.prev_log_term}, "
                f"commit {append.commit_index}{notes}"
            )
        case "append_reply":
            reply = envelope.append_reply
            if reply.success:
                return f"acknowledges {reply.match_index}, commit {reply.commit_index}"
            return f"rejects the append, retry from {reply.retry_index}"
        case "read_index_request":
            return "requests a read index"
        case "read_index_reply":
            return f"returns read index {envelope.read_index_reply.index}"
        case _:
            return {
                "term_notice": "reports its term",
                "timeout_now": "sends TimeoutNow",
                "confirm_leader": "requests confirmation of its leadership",
                "confirm_reply": "confirms the term",
                "recall_request": "sends a recall request",
                "recall_reply": "sends a recall reply",
            }.get(kind or "", str(kind))
