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

from tests.sim.failover_scenarios import FAILOVER_SCENARIOS
from tests.sim.histories import run_history
from tests.sim.membership_scenarios import MEMBERSHIP_SCENARIOS
from tests.sim.scenarios import SCENARIOS
from tests.sim.snapshot_scenarios import SNAPSHOT_SCENARIOS
from tests.support.mutated import mutated

from mailraft.node.common.interfaces import AppendEntries, LogWrite, TruncateLog
from mailraft.node.consensus.journal import Journal

SEEDS_MAX = 40


@dataclass(frozen=True)
class Mutant:
    """A named change to node/consensus, as a diff with each line under the name of its module."""

    name: str
    diff: str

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
    - if self.role == LEADER:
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
        - elif not (self._pre_vote_won or self._transfer_requested) and raft.other_nodes:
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
    for scenario in (*SCENARIOS, *FAILOVER_SCENARIOS, *MEMBERSHIP_SCENARIOS, *SNAPSHOT_SCENARIOS):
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
