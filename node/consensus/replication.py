"""Replication of the log (Raft sections 5.3 and 5.4): a follower's half and a leader's.

pysyncobj handles an append by "delete everything after prevLogIdx, then add the entries". That is
right exactly when the first entry conflicts with the log or lies behind its end. So `Appends`
leaves out what is held already and hands on a message that begins at the first difference. Its
answer says what the message proves, not where the log ends. `Followers` checks acknowledgements
before pysyncobj sees them, and sends within a window.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import Entry, node_of
from mailraft.node.consensus.heartbeat import Peers
from mailraft.node.consensus.messages import entries_from_wire, entry_to_wire
from mailraft.node.consensus.raft import LEADER, Node, Raft, surroundings


class ConsensusError(Exception):
    """A promise of Raft does not hold here: the replica must stop, not go on."""


class Appends:
    """A follower's half: what an append may remove, and what it proves."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._proven: tuple[int, int] = (0, 0)  # a term, and the index that its leader has proven

    def proven_in_term(self, term: int) -> int:
        """Up to where the leader of a term has proven this log to be its own."""
        return self._proven[1] if self._proven[0] == term else 0

    def receive(self, sender: Node, term: int, message: raft_pb2.AppendEntries) -> None:
        """Raises ConsensusError, or DamagedEntryError for the message alone."""
        raft, journal = self._raft, self._raft.journal
        if raft.role == LEADER and term == raft.term:
            raise ConsensusError(f"two leaders in term {term}: {raft.replica} and {sender.id}")
        entries = entries_from_wire(message.entries)
        previous, previous_term = message.prev_log_index, message.prev_log_term
        for expected, entry in enumerate(entries, previous + 1):
            if entry.index != expected:
                raise ConsensusError(f"append with a gap at {expected}: got {entry.index}")
        proven = max(previous + len(entries), journal.base_index)
        if previous < journal.base_index:
            # Below the base all is committed, so it matches (Raft 5.4, leader completeness).
            entries = [entry for entry in entries if entry.index > journal.base_index]
            previous, previous_term = journal.base_index, journal.term(journal.base_index) or 0
        matches = journal.term(previous) == previous_term
        if matches:
            previous, previous_term, entries = self._skip_known(previous, entries)
        accepted = raft.receive_entries(
            sender,
            term,
            previous=(previous, previous_term),
            entries=entries,
            commit_index=min(message.commit_index, proven if matches else 0),
        )
        if accepted:
            self._proven = (term, max(self.proven_in_term(term), proven))
            self.accept(sender, proven)
        else:
            # Committed entries never conflict, so from there on the leader finds common ground.
            self._answer(sender, raft_pb2.AppendReply(retry_index=raft.commit_index + 1))

    def _skip_known(self, previous: int, entries: list[Entry]) -> tuple[int, int, list[Entry]]:
        """Only the first entry whose term differs may remove anything (Raft section 5.3): a message
        that arrives late or twice must not take away what was acknowledged since.

        Returns where the message really begins for this log: its first conflict, or behind the end.
        """
        journal = self._raft.journal
        for position, entry in enumerate(entries):
            own_term = journal.term(entry.index)
            if own_term != entry.term:
                if entry.index <= self._raft.commit_index:
                    raise ConsensusError(
                        f"entry {entry.index} is committed in term {own_term}, "
                        f"and sent in {entry.term}"
                    )
                return previous, journal.term(previous) or 0, entries[position:]
            previous = entry.index
        end_term, end = journal.end
        return end, end_term, []

    def accept(self, leader: Node, index: int) -> None:
        """Acknowledge the leader's log up to an index: sent once that is on disk."""
        self._answer(leader, raft_pb2.AppendReply(success=True, match_index=index))

    def _answer(self, leader: Node, reply: raft_pb2.AppendReply) -> None:
        reply.commit_index = self._raft.commit_index
        reply.amnesic = self._raft.journal.amnesic
        self._raft.send(leader.id, append_reply=reply)


@dataclass(slots=True)
class Progress:
    """What a leader knows of one follower's sends."""

    probing: bool = True  # one message at a time until one is acknowledged
    waiting_since: float | None = None  # oldest send without an answer
    in_flight: deque[tuple[int, int]] = field(default_factory=deque)  # (last index, bytes)
    in_flight_bytes: int = 0
    commit_sent: int = 0
    commit_known: int = 0
    commit_due_s: float | None = None  # when the commit index goes out though no entry does
    sent_behind: int = 0  # what the last append named as the entry before
    awaits_snapshot: bool = False  # what it needs next is not in the log any more

    def reset(self) -> None:
        self.probing, self.waiting_since, self.awaits_snapshot = True, None, False
        self.in_flight.clear()
        self.in_flight_bytes = 0

    def sent(self, last_index: int, size_bytes: int) -> None:
        self.in_flight.append((last_index, size_bytes))
        self.in_flight_bytes += size_bytes
        if self.waiting_since is None:
            self.waiting_since = surroundings.now

    def acknowledged(self, index: int) -> None:
        self.probing = False
        while self.in_flight and self.in_flight[0][0] <= index:
            self.in_flight_bytes -= self.in_flight.popleft()[1]
        self.waiting_since = surroundings.now if self.in_flight else None


class Followers:
    """A leader's half: how far each follower is, who is heard, and what is sent."""

    def __init__(self, raft: Raft, peers: Peers) -> None:
        self._raft, self._settings, self._peers = raft, raft.settings, peers
        self._progress: dict[Node, Progress] = {}
        self._led_term = -1

    def progress(self, node: Node) -> Progress:
        found = self._progress.get(node)
        if found is None:
            found = self._progress[node] = Progress()
        return found

    def begin_leading(self) -> None:
        """Raft figure 2, volatile state on leaders. pysyncobj does it for voters."""
        raft = self._raft
        if raft.role == LEADER and self._led_term != raft.term:
            self._led_term, self._progress = raft.term, {}
            for node in raft.peers:
                if node not in raft.other_nodes:
                    self.add(node)

    def add(self, node: Node) -> None:
        """It gets entries from now on; an append finds out what it holds."""
        self._raft.track_follower(node)

    def remove(self, node: Node) -> None:
        """It is no member any more."""
        self._raft.untrack_follower(node)
        self._progress.pop(node, None)

    def forget_acknowledged(self, node: Node) -> None:
        """It has begun anew, with nothing."""
        raft = self._raft
        raft.uncounted.add(node)
        raft.reset_indexes(node)
        self.ask_again(node)

    def ask_again(self, node: Node) -> None:
        """An append is to find out what it holds."""
        self.progress(node).reset()
        self._raft.want_append = True

    # ---- acknowledgements -----------------------------------------------------------------------

    def on_append_reply(self, sender: Node, term: int, reply: raft_pb2.AppendReply) -> None:
        """It counts in the term that it answers: one of an earlier term may speak of entries that
        were overwritten since.
        """
        raft = self._raft
        if raft.role != LEADER or term != raft.term:
            return
        progress = self.progress(sender)
        (raft.uncounted.add if reply.amnesic else raft.uncounted.discard)(sender)
        raft.last_response[sender] = surroundings.now
        before = raft.next_index[sender]
        if not reply.success:
            progress.reset()
            # Asked whether it holds the start of this log, it said no.
            base = raft.journal.base_index
            progress.awaits_snapshot = progress.sent_behind == base and reply.retry_index <= base
            first = self._first_unproven(sender)
            raft.next_index[sender] = max(first, min(reply.retry_index, before))
            raft.want_append = True
            return
        if reply.match_index > raft.journal.last_index:
            raise ConsensusError(f"{sender.id} acknowledges {reply.match_index}, beyond the end")
        raft.receive(
            sender,
            {
                "type": "next_node_idx",
                "next_node_idx": reply.match_index + 1,
                "reset": False,
                "success": True,
            },
        )
        # pysyncobj goes back to what was acknowledged, and would send again what is in flight.
        raft.next_index[sender] = max(before, reply.match_index + 1)
        progress.acknowledged(reply.match_index)
        progress.commit_known = max(progress.commit_known, reply.commit_index)
        raft.want_append = True

    def _first_unproven(self, node: Node) -> int:
        """Match indexes start at 0, where a log starts at its base."""
        return max(self._raft.match_index[node], self._raft.journal.base_index) + 1

    def is_settled_by(self, replica: int, match_index: int) -> bool:
        """Whether nothing is to be committed or sent at once when a follower acknowledges this."""
        progress = self._progress.get(Node(replica))
        if progress is None or (progress.commit_due_s or 0.0) <= surroundings.now:
            return False
        return match_index == self._raft.commit_index == self._raft.journal.last_index

    def all_caught_up(self) -> bool:
        """Every connected follower holds the whole log and knows that it is committed."""
        raft = self._raft
        connected, matches = raft.connected_nodes, raft.match_index
        last, commit = raft.journal.last_index, raft.commit_index
        return all(
            matches[node] == last and self.progress(node).commit_known == commit
            for node in raft.peers
            if node in connected
        )

    # ---- who is there ---------------------------------------------------------------------------

    def count_heartbeats(self) -> None:
        """An answered heartbeat is an answer of all groups that it was for."""
        responses = self._raft.last_response
        for node, heard_s in responses.items():
            responses[node] = max(heard_s, self._peers.followed_s(node_of(node.id)))

    def forgive(self, silent_s: float) -> None:
        """So much of everybody's silence does not count."""
        self.count_heartbeats()
        responses = self._raft.last_response
        for node, heard_s in responses.items():
            responses[node] = min(surroundings.now, heard_s + silent_s)

    def heard(self) -> frozenset[Node]:
        """Whose streams are up and who answered within an election timeout."""
        self.count_heartbeats()
        since_s = surroundings.now - self._settings.election_timeout_min_s
        lately = {node for node, at_s in self._raft.last_response.items() if at_s >= since_s}
        return frozenset(lately & self._raft.connected_nodes)

    def fallback_s(self) -> float:
        """When this leader steps down if none of its followers is heard until then."""
        needed = (len(self._raft.voters) + 1) // 2
        if not needed:
            return float("inf")
        self.count_heartbeats()
        responses = self._raft.last_response
        answers = sorted((responses[node] for node in self._raft.voters), reverse=True)
        return answers[needed - 1] + self._settings.election_timeout_min_s

    def heirs(self) -> list[Node]:
        """The other voters that can take over: connected, with nothing forgotten, and with room on
        their disks. A node that is about to stop takes one without room too, if there is no other.
        """
        raft = self._raft
        able = raft.connected_nodes - raft.uncounted
        near = [node for node in raft.voters if node in able]
        roomy = [node for node in near if node_of(int(node.id)) not in self._peers.full]
        return roomy or (near if raft.retiring else [])

    def ahead(self, nodes: Sequence[Node]) -> Node:
        """The one of them that has the most of the log."""
        return max(nodes, key=lambda node: self._raft.match_index[node])

    # ---- sending --------------------------------------------------------------------------------

    def send_appends(self) -> None:
        """At the end of a turn: what each connected follower lacks, within its window."""
        raft = self._raft
        raft.want_append = False
        if raft.role != LEADER:
            return
        for node in raft.peers:
            if node in raft.connected_nodes:
                self._send_to(node, self.progress(node))

    def _send_to(self, node: Node, progress: Progress) -> None:
        if progress.awaits_snapshot:
            return
        next_index, journal = self._raft.next_index, self._raft.journal
        if next_index[node] <= journal.base_index:
            progress.reset()  # the log was compacted meanwhile: ask whether its start is held
            next_index[node] = journal.base_index + 1
        if progress.waiting_since is not None:
            if surroundings.now - progress.waiting_since > self._settings.election_timeout_min_s:
                progress.reset()  # an answer is overdue: something was lost, begin again
                next_index[node] = self._first_unproven(node)
            elif progress.probing:
                return
        last, window_bytes = journal.last_index, self._settings.send_window_bytes
        while next_index[node] <= last and progress.in_flight_bytes < window_bytes:
            entries = journal.entries(next_index[node], last, self._settings.message_bytes)
            self._send_append(node, progress, entries)
            next_index[node] = entries[-1].index + 1
            if progress.probing:
                return
        if (progress.probing or self._owes_commit(progress)) and progress.waiting_since is None:
            self._send_append(node, progress, [])

    def _send_append(self, node: Node, progress: Progress, entries: Sequence[Entry]) -> None:
        raft = self._raft
        previous = raft.next_index[node] - 1
        previous_term = raft.journal.term(previous)
        if previous_term is None:
            raise ConsensusError(f"{node.id} needs entry {previous}, which is compacted")
        append = raft.send(node.id).append_entries
        append.prev_log_index, append.prev_log_term = previous, previous_term
        append.commit_index = raft.commit_index
        for entry in entries:
            entry_to_wire(entry, append.entries.add())
        last = entries[-1].index if entries else previous
        progress.sent(last, sum(entry.size_bytes for entry in entries))
        progress.commit_sent, progress.sent_behind = raft.commit_index, previous
        progress.commit_due_s = None

    # ---- a commit index alone -------------------------------------------------------------------

    def _owes_commit(self, progress: Progress) -> bool:
        """Whether it is time to send the commit index alone: an entry may have carried it."""
        if min(progress.commit_sent, progress.commit_known) >= self._raft.commit_index:
            progress.commit_due_s = None
        elif progress.commit_due_s is None:
            progress.commit_due_s = surroundings.now + self._settings.commit_notice_s
        return progress.commit_due_s is not None and surroundings.now >= progress.commit_due_s

    def hurry_commit(self, node: Node) -> None:
        """Somebody waits at this follower for what is committed now."""
        self.progress(node).commit_due_s = surroundings.now
        self._raft.want_append = True

    def commit_due_s(self) -> float:
        """When the first follower is to get a commit index alone."""
        due_s = math.inf
        for node in self._raft.connected_nodes:
            progress = self.progress(node)
            if progress.waiting_since is None and progress.commit_due_s is not None:
                due_s = min(due_s, progress.commit_due_s)
        return due_s
