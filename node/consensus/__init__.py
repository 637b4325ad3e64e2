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
"""
