"""The timeouts and size limits of Raft. Each name ends with its unit.

The election timeout is a setting instead of a measurement, because it must cover rare
retransmissions, which recent round trips do not predict. Heartbeats keep their interval at every
value. They therefore suit a node that has not learned of a longer timeout, and TCP detects a lost
one from its successors.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from mailraft.node.consensus.compaction import CompactionLimits


@dataclass(frozen=True, slots=True)
class RaftSettings:
    """The timeouts and size limits of the Raft groups on a node.

    The values must satisfy broadcast time << election timeout << mean time between failures (Raft
    section 5.6).
    """

    heartbeat_s: float = 0.1
    # The heartbeat interval for a peer that follows no group led by this node. Such a heartbeat
    # only reports the state of the clock and the disk.
    idle_heartbeat_s: float = 1.0
    # In a large cluster, that interval grows to keep this rate. Its limit lets one heartbeat get
    # lost before the peer disregards this node's clock.
    idle_heartbeats_per_s: int = 25
    idle_heartbeat_max_s: float = 4.0
    election_timeout_min_s: float = 0.4
    election_timeout_max_s: float = 0.8
    # This is added to the election timeout while the streams to a silent leader or to a silent
    # majority are open. The sum outlasts a pause of 0.9 s that begins just before a heartbeat is
    # due. An election that has failed is repeated without it.
    silence_grace_s: float = 0.7
    # How long a follower waits after the stream to its leader's node broke. A live leader makes
    # contact within two heartbeats. The remainder is random, so that two followers do not campaign
    # at once.
    leader_lost_min_s: float = 0.2
    leader_lost_max_s: float = 0.4
    # A message that arrives within this time after a stream broke was already in flight before.
    in_flight_s: float = 0.05
    # A voter that has granted a pre-vote prefers that candidate for this long.
    candidate_preference_s: float = 0.1
    # Timers that are not urgent are checked at most this often, and only if one of them is due.
    tick_s: float = 0.05
    # The commit index is sent with the next entry, or by itself if no entry follows within this
    # time. This halves the messages of occasional writes. A reader that needs the index requests
    # it. A longer wait would save more messages, but followers would serve older data.
    commit_notice_s: float = 0.02
    # A follower without readers applies at most one batch in this time, unless the batch reaches
    # one of the two limits. For such a follower, this time also replaces `commit_notice_s`.
    apply_batch_s: float = 0.1
    apply_batch_entries: int = 32
    apply_batch_bytes: int = 256 * 1024
    # A follower does not batch for this long after it has requested a read index. A replica that is
    # being read requests one about every second, so it never batches.
    apply_promptly_s: float = 2.0
    # A read first queries the fastest voters that complete a majority. It queries the remaining
    # voters if it has no result after this time.
    read_hedge_delay_s: float = 0.02
    # If writes wait for this time and no flush finishes, the disk counts as hung and the node gives
    # up leadership.
    disk_hung_s: float = 1.0
    # A follower with more committed entries than this left to apply is the last choice of a
    # leadership transfer.
    apply_backlog_entries: int = 1024
    # A witness discards entries at most this often, because each range deletion slows the store.
    witness_discard_s: float = 1.0

    # The limit on unacknowledged bytes per peer, and the size limit of one message.
    send_window_bytes: int = 4 * 1024 * 1024
    message_bytes: int = 1024 * 1024
    # The limit on the committed entries that are passed on to be applied at a time.
    apply_bytes: int = 4 * 1024 * 1024
    # The limits on the length of the log.
    compaction: CompactionLimits = field(default_factory=CompactionLimits)

    def scale_timeouts(self, factor: float) -> RaftSettings:
        """Return these settings with the timeouts that depend on the network multiplied.

        The heartbeat interval stays, so that it suits a peer that still has a shorter timeout.
        There is no grace period, because an operator's timeout states the whole tolerated silence.
        """
        return replace(
            self,
            election_timeout_min_s=factor * self.election_timeout_min_s,
            election_timeout_max_s=factor * self.election_timeout_max_s,
            silence_grace_s=0.0,
            leader_lost_min_s=factor * self.leader_lost_min_s,
            leader_lost_max_s=factor * self.leader_lost_max_s,
            in_flight_s=factor * self.in_flight_s,
            candidate_preference_s=factor * self.candidate_preference_s,
        )

    def get_idle_heartbeat_s(self, peers: int) -> float:
        """Return the interval of idle heartbeats for a node with this many connected peers."""
        paced_s = min(peers / self.idle_heartbeats_per_s, self.idle_heartbeat_max_s)
        return max(self.idle_heartbeat_s, paced_s)
