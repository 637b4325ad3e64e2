"""Raft without I/O: RaftHost.step(now, inbox, durable) -> Ready.

See docs/design/consensus.md.

- host.py: all groups of a node; takes events and returns a Ready.
- messages.py: the inputs and outputs of a host.
- group.py: one replica, composed of the components below.
- raft.py: term, role, log and commit index; the only module that imports pysyncobj.
- journal.py: pysyncobj's view of the log, which is the stored log plus this step's writes.
- election.py: pre-votes, votes and election timeouts.
- replication.py: log replication, on the follower and on the leader.
- applying.py: when committed entries are applied; followers without readers use batches.
- snapshots.py: log compaction, and snapshots for followers that need compacted entries.
- compaction.py: the policy that decides when and how far to compact the log.
- reads.py: linearizable reads without a log entry (ReadIndex).
- lease.py: the leader's lease, under which a read needs no round trip.
- promise.py: a follower's promise to withhold its vote, on which the lease rests.
- quorum_reads.py: the rule for QUORUM reads, which need no leader.
- transfer.py: leadership transfer that loses no request.
- membership.py: configuration changes, such as adding, promoting and removing a learner.
- rejoin.py: a voter that may have lost its disk, and the proof that it can safely vote again.
- witness.py: a replica that votes and stores the log, but applies nothing.
- forcing.py: forcing a new single-voter configuration after a majority is permanently lost.
- heartbeat.py: one heartbeat per peer for all groups.
- frames.py: queueing and batching of outgoing envelopes.
- settings.py: timeouts and size limits.

Each of the following items names a behaviour of pysyncobj, and then its correction.
tests/unit/node/consensus/test_corrections.py demonstrates defects on pysyncobj itself.

- It never calls fsync. Votes and acknowledgements are held until their writes are durable
  (`RaftGroup._required_sequence`).
- An append deletes entries that match. `AppendReceiver` passes on only new or conflicting entries.
- An acknowledgement has no term, and moves nextIndex backwards. `ProgressTracker.on_append_reply`
  checks the term and keeps nextIndex.
- The leader's own log counts before it is durable. `Raft.quorum_index` counts only durable copies.
- Duplicated votes and votes of non-members count. `Election.on_vote_reply` counts each voter once.
- A partitioned node deposes a healthy leader. Candidates run a pre-vote first.
- The elections of a thousand groups delay each other beyond their timeouts. A node starts about 60
  at once, and then 250 per second.
- A message with a lower term gets no reply. `Election.reply_to_lower_term` sends the current term.
- An isolated leader stays in office for 30 s. It steps down after one election timeout.
- A linearizable read costs a log entry. `reads.py` implements ReadIndex.
- Membership changes are unsafe, and replicas have no identity. `membership.py` changes one voter at
  a time, and each envelope names a replica and its incarnation.
- Leadership transfer fails under load. `transfer.py` defers proposals until the target has caught
  up.
- State is saved as dumps, and a stale dump erases the log. `compaction.py` and `snapshots.py`
  replace dumps.
- Each group has its own threads and sockets, and uses pickle. One host ticks all groups, messages
  are protobuf, and pickle is disabled.
- An exception while applying skips the entry. The runtime applies entries, and stops a replica that
  cannot apply one.
- A callback may never be called. Every wait has a deadline, after which a write fails with
  `COMMIT_UNKNOWN`.
"""
