"""Mutation testing of the Raft code, run by `make mutants`.

Each mutant removes one safety mechanism, and the output names the check that detects it. Most
mutants restore a defect of pysyncobj that node/consensus corrects.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr
from dataclasses import dataclass
from io import StringIO

from tests.sim import lease_scenarios as leases
from tests.sim import link_scenarios as links
from tests.sim import witness_scenarios as witnesses
from tests.sim.failover_scenarios import FAILOVER_SCENARIOS
from tests.sim.histories import run_history
from tests.sim.membership_scenarios import MEMBERSHIP_SCENARIOS
from tests.sim.scenarios import SCENARIOS, Scenario
from tests.sim.snapshot_scenarios import SNAPSHOT_SCENARIOS
from tests.support.mutated import mutated

from mailraft.node.common.interfaces import AppendEntries, LogWrite, TruncateLog
from mailraft.node.consensus.journal import Journal

SEEDS_MAX = 40


@dataclass(frozen=True)
class Mutant:
    """A named change to node/consensus, as a diff with each line under the name of its module.

    `scenario` is the scenario that was written to detect the change, if that saves a long search.
    """

    name: str
    diff: str
    scenario: Scenario | None = None

    def changes(self) -> dict[str, list[tuple[str, str]]]:
        """Return the (original text, replacement) pairs of this mutant, by module."""
        found: dict[str, list[tuple[str, str]]] = {}
        module = old = ""
        for line in self.diff.splitlines():
            sign, _, text = line.strip().partition(" ")
            if sign == "-":
                old = text
            elif sign == "+":
                found.setdefault(module, []).append((old, text))
            else:
                module = sign
        return found


COMMIT_BEFORE_OWN_FLUSH = Mutant(
    "commit before own flush",
    """raft
    - if self.role == LEADER or self._led_before_tick:
    + if False:""",
)
MUTANTS = (
    Mutant(
        "reveal before flush",
        """group
        - if kind in _NEEDS_NO_FLUSH:
        + if True:""",
    ),
    Mutant(
        "truncate on every append",
        """replication
        - previous, previous_term, entries = self._skip_existing_entries(previous, entries)
        + pass""",
        links.delayed_append_removes_nothing,
    ),
    Mutant(
        "next index goes backwards",
        """replication
        - raft.next_index[sender] = max(before, reply.match_index + 1)
        + pass""",
    ),
    Mutant(
        "count stale acknowledgements",
        """group
        - if term < raft.term and not is_pre_vote:
        + if term < raft.term and not is_pre_vote and kind in _REQUESTS:
        replication
        - if raft.role != LEADER or term != raft.term:
        + if raft.role != LEADER:""",
    ),
    COMMIT_BEFORE_OWN_FLUSH,
    Mutant(
        "commit while stepping down",
        """raft
        - or self._led_before_tick:
        + or False:""",
        witnesses.witness_commits_nothing_when_it_steps_down,
    ),
    Mutant(
        "count votes twice",
        """election
        - if raft.is_majority(self._votes | {raft.replica}):
        + if True:
        raft
        - self.votes_count = len(self.other_nodes) + 1
        + pass""",
    ),
    Mutant(
        "no pre-vote",
        """election
        - elif not (self._pre_vote_won or self._transfer) and raft.other_nodes:
        + elif False:
        - if self._leader_is_alive() and not request.transfer and term > raft.term:
        + if False:""",
    ),
    Mutant(
        "ignore lower terms",
        """election
        - self._raft.send(to, term_notice=raft_pb2.TermNotice())
        + pass""",
    ),
    Mutant(
        "read without a round",
        """reads
        - if self._raft.is_majority(current.confirmed | {self._raft.replica}):
        + if True:""",
    ),
    Mutant(
        "read before own commit",
        """reads
        - return self._raft.journal.term(self._raft.commit_index) == self._raft.term
        + return True""",
    ),
    Mutant(
        "a non-member elects itself",
        """election
        - index = journal.configuration_index
        + return True""",
    ),
    Mutant(
        "two changes at once",
        """membership
        - if journal.configuration_index > raft.commit_index:
        + if False:""",
    ),
    Mutant(
        "keep a truncated configuration",
        """membership
        - if latest is raft.configuration:
        + if latest.version <= raft.configuration.version:""",
    ),
    Mutant(
        "forget configurations at a restart",
        """journal
        - self._configurations.extend(stored.configurations)
        + pass""",
    ),
    Mutant(
        "count learners",
        """raft
        - for n in self.voters]
        + for n in self.peers]""",
    ),
    Mutant(
        "vote while rejoining",
        """journal
        - self.rejoining, self.lost = stored.rejoining, stored.lost
        + self.rejoining, self.lost = False, stored.lost""",
    ),
    Mutant(
        "rewrite the log in place",
        """snapshots
        - journal.compact(LogBase(through, term, journal.configuration_at(through)))
        + journal.compact(LogBase(through, term, journal.configuration_at(through))); \
            journal.rewrite_from = applied_index + 1
        journal
        - writes, self._writes = tuple(self._writes), []
        + from tests.sim.mutation import rewritten; writes, self._writes = rewritten(self)""",
    ),
    Mutant(
        "install over the log",
        """snapshots
        - installed = raft.journal.term(base.index) != base.term
        + installed = True""",
    ),
    Mutant(
        "pre-vote during a promise",
        """election
        - and not self._promise.forbids_election()
        + and True""",
        leases.promise_outlasts_a_broken_stream,
    ),
    Mutant(
        "campaign during a promise",
        """election
        - scheduled_s = max(scheduled_s, self._promise.until_s())
        + pass""",
        leases.promise_outlasts_a_broken_stream,
    ),
    Mutant(
        "vote during a promise",
        """election
        - if self._promise.forbids_election(given_up):
        + if False:""",
        leases.promise_binds_a_vote_after_the_pre_vote,
    ),
    Mutant(
        "forget a promise in a new term",
        """promise
        - = self.until_s(), PromiseExpiry()
        + = self._forgotten_until_s, PromiseExpiry()""",
        leases.promise_binds_a_vote_after_the_pre_vote,
    ),
    Mutant(
        "forget a promise at a restart",
        """promise
        - environment.now + bound_s
        + environment.now - bound_s""",
        leases.promise_outlasts_a_restart,
    ),
    Mutant(
        "renew no promise",
        """heartbeat
        - self.expiry.at_s = max(self.expiry.at_s, now + promise_s)
        + pass""",
        leases.promise_outlasts_a_short_election_timeout,
    ),
    Mutant(
        "insist on a rejected candidacy",
        """election
        - and sender.id not in self._pre_vote_rejections
        + and True""",
        leases.later_promise_does_not_delay_a_failover,
    ),
    Mutant(
        "lease from the acknowledgement",
        """heartbeat
        - until_s = sent.sent_s +
        + until_s = now +""",
        leases.lease_counts_from_the_heartbeat,
    ),
    Mutant(
        "lease without expiry",
        """lease
        - if now < self._peers
        + if 0 < self._peers""",
        leases.lease_counts_from_the_heartbeat,
    ),
    Mutant(
        "promise in another term",
        """promise
        - if (claim.term, claim.leader) != (raft.term, raft.leader):
        + if False:""",
        leases.follower_of_a_newer_leader_promises_nothing,
    ),
    Mutant(
        "report a withdrawn promise",
        """host
        - self._peers.withdraw_promise(status.group)
        + pass""",
        leases.follower_of_a_newer_leader_promises_nothing,
    ),
    Mutant(
        "count unpromised groups",
        """heartbeat
        - and group not in unpromised
        + and True""",
        leases.follower_of_a_newer_leader_promises_nothing,
    ),
    Mutant(
        "count a promise for another set",
        """heartbeat
        - if ack.led_version == sent.version and
        + if True and""",
        leases.follower_of_a_newer_leader_promises_nothing,
    ),
    Mutant(
        "promise while rejoining",
        """promise
        - if raft.journal.rejoining:
        + if False:""",
        leases.rejoining_follower_promises_nothing,
    ),
    Mutant(
        "promise for a removed replica",
        """host
        - self._peers.withdraw_promise(group)
        + pass""",
        leases.replaced_follower_promises_nothing,
    ),
    Mutant(
        "promise for another incarnation",
        """promise
        - if claim.follower != raft.replica:
        + if False:""",
        leases.replaced_follower_promises_nothing,
    ),
    Mutant(
        "assume a promise",
        """heartbeat
        - ack.promise_ms
        + 300""",
        leases.old_release_promises_nothing,
    ),
    Mutant(
        "reuse heartbeat numbers",
        """host
        - Random(seed).getrandbits(52)
        + 0""",
        leases.acknowledgement_for_an_earlier_run,
    ),
    Mutant(
        "lease before own commit",
        """lease
        - if raft.journal.term(raft.commit_index) != raft.term:
        + if False:""",
        leases.no_lease_before_the_first_commit,
    ),
    Mutant(
        "count a removed leader",
        """lease
        - raft.is_majority(promised)
        + 2 * len(promised) > len(raft.configuration.voters)""",
        leases.lease_needs_a_majority_of_the_latest_voters,
    ),
    Mutant(
        "keep the lease in a transfer",
        """lease
        - if self._given_up == self._get_id():
        + if False:""",
        leases.transfer_ends_the_lease,
    ),
    Mutant(
        "reuse promises after a transfer",
        """heartbeat
        - if led.get(group) == claim and
        + if group in led and""",
        leases.transfer_ends_the_lease,
    ),
    Mutant(
        "reuse the lease number",
        """lease
        - self._restarted = (term, number + 1)
        + self._given_up = None""",
        leases.voter_ignores_an_abandoned_transfer,
    ),
    Mutant(
        "no lease after a failed transfer",
        """transfer
        - self._lease.restart()
        + pass""",
        leases.voter_ignores_an_abandoned_transfer,
    ),
    Mutant(
        "vote in an abandoned transfer",
        """promise
        - return given_up < self._latest_lease
        + return False""",
        leases.voter_ignores_an_abandoned_transfer,
    ),
    Mutant(
        "obey a delayed TimeoutNow",
        """election
        - or self._promise.forbids_election(transfer):
        + or False:""",
        leases.target_ignores_an_abandoned_transfer,
    ),
    Mutant(
        "obey a TimeoutNow after a restart",
        """promise
        - or environment.now <= self._forgotten_until_s:
        + or False:""",
        leases.target_ignores_an_abandoned_transfer,
    ),
    Mutant(
        "obey an old leader's TimeoutNow",
        """election
        - if transfer[0] != self._raft.term or
        + if False or""",
        leases.timeout_now_ends_with_its_term,
    ),
    Mutant(
        "no margin for clock drift",
        """heartbeat
        - / 1000 / CLOCK_RATE_RATIO_MAX
        + / 1000""",
        leases.slow_clock_within_the_bound,
    ),
    Mutant(
        "resend overdue entries",
        """replication
        - self._queue_append(node, progress, size_bytes=0)
        + self._raft.next_index[node] = self._find_first_unproven_index(node)""",
        links.slow_entries_are_sent_once,
    ),
    Mutant(
        "wait forever for lost entries",
        """replication
        - self._ask_for_acknowledgement(node, progress)
        + pass""",
        links.silently_lost_entries_are_sent_again,
    ),
    Mutant(
        "probe after every rejection",
        """replication
        - if 0 < reply.stream_position < progress.probe_position:
        + if False:""",
        links.many_rejections_cause_one_probe,
    ),
    Mutant(
        "cancel a probe before it is sent",
        """replication
        - self.needs_append = True
        + pass""",
        links.late_acknowledgement_keeps_the_probe,
    ),
    Mutant(
        "require a stream position",
        """send_window
        - self.release_all()
        + pass""",
        links.old_release_reports_no_position,
    ),
    Mutant(
        "restart with the default bound",
        """promise
        - environment.now + bound_s
        + environment.now + 0.3""",
        links.long_promise_outlasts_a_restart,
    ),
    Mutant(
        "promise beyond the stored bound",
        """promise_length
        - min(self._wanted_s, self.bound_s)
        + self._wanted_s""",
        links.long_promise_waits_for_the_disk,
    ),
    Mutant(
        "shorten an earlier promise",
        """heartbeat
        - max(self.expiry.at_s, now + promise_s)
        + now + promise_s""",
        links.long_promise_outlasts_a_shorter_one,
    ),
    Mutant(
        "lower the bound at once",
        """promise_length
        - and now > self._may_lower_at_s
        + and True""",
        links.bound_outlasts_the_long_promises,
    ),
    Mutant(
        "rely on a lost disk's promise",
        """replication
        - heartbeats.forget_promises()
        + pass""",
        links.lost_disk_ends_a_long_promise,
    ),
    Mutant(
        "count a lost disk's late promise",
        """heartbeat
        - or ack.sequence <= self.forgotten_sequence
        + or False""",
        links.lost_disk_ends_a_long_promise,
    ),
    Mutant(
        "discard what one full voter has",
        """raft
        - min(self.commit_index, *indexes)
        + min(self.commit_index, max(indexes))""",
        witnesses.idle_witness_empties_its_log,
    ),
    Mutant(
        "discard before the leader's flush",
        """raft
        - return self.journal.durable_index
        + return self.journal.last_index""",
        witnesses.witness_waits_for_the_disk_of_the_leader,
    ),
    Mutant(
        "discard for a rejoining replica",
        """raft
        - return 0 if node in self.rejoining_followers else
        + return 0 if False else""",
        witnesses.witness_keeps_entries_for_a_rejoining_replica,
    ),
    Mutant(
        "discard above the commit index",
        """witness
        - min(self._raft.replicated_index, self._raft.commit_index)
        + min(self._raft.replicated_index, self._raft.journal.last_index)""",
        witnesses.witness_discards_only_committed_entries,
    ),
    Mutant(
        "keep the log of an idle witness",
        """replication
        - if knows_commit and not self._lacks_replicated_index(node):
        + if knows_commit:""",
        witnesses.idle_witness_empties_its_log,
    ),
    Mutant(
        "skip entries that a witness has",
        """replication
        - if journal.term(index) == message.prev_log_term:
        + if False:""",
        witnesses.witness_keeps_what_the_leader_compacts,
    ),
    Mutant(
        "rebuild a witness too early",
        """replication
        - if journal.rejoining and index > message.replicated_index:
        + if False:""",
        witnesses.rebuilt_witness_waits_for_both_full_replicas,
    ),
    Mutant(
        "never skip entries for a witness",
        """replication
        - if progress.probing and previous <= self._find_witness_base():
        + if False:""",
        witnesses.witness_skips_compacted_entries,
    ),
    Mutant(
        "remove the second copy",
        """membership
        - if current < FULL_VOTERS_MIN:
        + if False:""",
        witnesses.witness_is_replaced_beside_a_lagging_replica,
    ),
    Mutant(
        "one full voter and a witness",
        """membership
        - if witnesses and len(voters) - witnesses < FULL_VOTERS_MIN:
        + if False:""",
        witnesses.witness_needs_two_full_voters,
    ),
    Mutant(
        "a majority of witnesses",
        """membership
        - if 2 * witnesses > len(voters):
        + if False:""",
        witnesses.witness_needs_two_full_voters,
    ),
    Mutant(
        "a witness changes the members",
        """membership
        - if raft.is_witness:
        + if False:""",
        witnesses.witness_serves_nothing,
    ),
    Mutant(
        "a witness accepts a proposal",
        """group
        - if self.witness is not None:  # Nothing
        + if False:  # Nothing""",
        witnesses.witness_serves_nothing,
    ),
    Mutant(
        "a witness accepts a read",
        """reads
        - if self._raft.is_witness:
        + if False:""",
        witnesses.witness_serves_nothing,
    ),
    Mutant(
        "a witness holds a lease",
        """lease
        - or raft.is_witness:
        + or False:""",
        witnesses.witness_holds_no_lease,
    ),
    Mutant(
        "a witness applies entries",
        """raft
        - return False  # A witness releases
        + pass  # A witness releases""",
        witnesses.witness_hands_over_its_log,
    ),
    Mutant(
        "a witness keeps its leadership",
        """witness
        - self._transfers.begin_with(self._last_target)
        + pass""",
        witnesses.witness_hands_over_its_log,
    ),
    Mutant(
        "a witness insists on one target",
        """witness
        - node == self._last_target
        + 0""",
        witnesses.witness_tries_another_target,
    ),
    Mutant(
        "a witness blocks a better one",
        """replication
        - progress.is_behind_witness = raft.is_witness
        + pass""",
        witnesses.witness_defers_to_one_with_more_entries,
    ),
    Mutant(
        "a needed witness waits",
        """election
        - self._campaign_if_needed(request)
        + pass""",
        witnesses.witness_hands_over_its_log,
    ),
    Mutant(
        "transfer to a witness",
        """replication
        - raft.rejoining_followers - raft.witnesses
        + raft.rejoining_followers""",
        witnesses.witness_is_no_transfer_target,
    ),
)


def rewritten(journal: Journal) -> tuple[tuple[LogWrite, ...], list[LogWrite]]:
    """Return the writes of this step and the next, which delete and rewrite the retained log."""
    writes, group = tuple(journal._writes), journal._group
    first = journal.__dict__.pop("rewrite_from", journal.last_index + 1)
    kept = tuple(journal.entries(first, journal.last_index, 1 << 40))
    if not kept:
        return writes, []
    return (*writes, TruncateLog(group, first)), [AppendEntries(group, kept)]


@contextmanager
def apply_mutant(mutant: Mutant) -> Iterator[None]:
    """Apply a mutant to the Raft code for the duration of the `with` block."""
    with ExitStack() as stack:
        for module, changes in mutant.changes().items():
            stack.enter_context(mutated(f"mailraft.node.consensus.{module}", *changes))
        yield


def find_detections(mutant: Mutant) -> Iterator[tuple[str, str]]:
    """Yield each scenario, and then the first seed, that detects a mutant, with the failure."""
    general = (*SCENARIOS, *FAILOVER_SCENARIOS, *MEMBERSHIP_SCENARIOS, *SNAPSHOT_SCENARIOS)
    for scenario in (mutant.scenario,) if mutant.scenario else general:
        failed = _failure(mutant, scenario)
        if failed:
            yield scenario.__name__, failed
    for seed in range(SEEDS_MAX):
        failed = _failure(mutant, lambda seed=seed: run_history(seed))  # type: ignore[misc]
        if failed:
            yield f"seed {seed}", failed
            return


def _failure(mutant: Mutant, run: Callable[[], object]) -> str:
    """Run a check with a mutant applied, and return its error, or "" if it passes.

    Any exception counts, whether it comes from a property, the engine or pysyncobj. If the
    mutant's own text is invalid, `mutated` raises BrokenMutantError.
    """
    with apply_mutant(mutant), redirect_stderr(StringIO()):
        try:
            run()
        except Exception as error:  # noqa: BLE001
            return f"{type(error).__name__}: {error}".removeprefix("PropertyError: ")
    return ""


def main() -> int:
    """Print one line per mutant, and return 1 if any mutant survives."""
    survivors = 0
    for mutant in MUTANTS:
        detector, failed = next(find_detections(mutant), ("", ""))
        survivors += not detector
        outcome = f"{detector}: {failed[:140]}" if detector else "SURVIVES"
        print(f"{mutant.name:34} {outcome}", flush=True)
    print(f"{len(MUTANTS)} mutants, {survivors} survive")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
