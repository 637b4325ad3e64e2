"""Starts a node that deliberately violates a guarantee, to show that the checkers detect it.

python mutant_node.py MUTANT mailraft.cluster.cli node --config ...
"""

from __future__ import annotations

import runpy
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from mailraft.cluster.local.child import ChildProcess
from mailraft.node.consensus import quorum_reads
from mailraft.node.consensus.host import RaftHost
from mailraft.node.mailstore.queries import queries, search
from mailraft.node.replica.shard import ReadPoint, Replica
from mailraft.node.services import read_levels
from mailraft.node.services.accounts import clearing
from mailraft.node.services.accounts.usage import UsageCalculator
from mailraft.v1 import common_pb2

CLI = "mailraft.cluster.cli"


def _served_as_local(level: common_pb2.Consistency.ValueType) -> None:
    """Make reads of this level return the local state and report it as fresh."""
    original = Replica.read

    async def read(
        self: Replica, consistency: common_pb2.Consistency.ValueType, **args: Any
    ) -> ReadPoint:
        if consistency != level:
            return await original(self, consistency, **args)
        point = await original(self, common_pb2.CONSISTENCY_LOCAL, deadline_s=args["deadline_s"])
        return replace(point, consistency_met=level, age_ms=0)

    Replica.read = read


def linearizable_as_local() -> None:
    """Make LINEARIZABLE reads skip the quorum check."""
    _served_as_local(common_pb2.CONSISTENCY_LINEARIZABLE)


def lease_never_expires() -> None:
    """Make a leader rely on the promises of its followers for as long as it leads."""
    original = RaftHost.lease_index
    RaftHost.lease_index = lambda host, group, _now: original(host, group, 0.0)


def bounded_as_local() -> None:
    """Make BOUNDED reads ignore the age of the data."""
    _served_as_local(common_pb2.CONSISTENCY_BOUNDED)


def session_without_token() -> None:
    """Make SESSION reads ignore min_state."""
    read_levels._has_reached = lambda *_: True


def always_complete() -> None:
    """Make QUORUM reads report every response as complete."""
    quorum_reads.covers = lambda *_: True


def levels_met_at_once() -> None:
    """Make writes above QUORUM succeed without waiting for the additional replicas."""

    async def met(*_: Any, **__: Any) -> common_pb2.LevelMet.ValueType:
        return common_pb2.LEVEL_MET_YES

    Replica.wait_durable = met
    Replica.check_contact = lambda *_: None


def search_by_mailbox() -> None:
    """Make a search of all mailboxes order each message by its lowest mailbox, which can change."""
    original = search._choose_scan
    search._choose_scan = lambda query, position: original(
        replace(query, by_number=False), position
    )


def usage_as_it_is_stored() -> None:
    """Make an account's usage include the messages of a deleted mailbox that await cleanup."""

    async def stored(_: object, replica: Replica, account_id: str, __: object) -> Any:
        return queries.get_account(replica.view, account_id)

    UsageCalculator.read_account = stored


def undelete_what_is_cleared() -> None:
    """Make undelete miss the messages of a deleted mailbox that await cleanup."""

    async def nothing(*_: object) -> bool:
        return False

    clearing.finish = nothing


MUTANTS: Mapping[str, Callable[[], None]] = {
    mutant.__name__: mutant
    for mutant in (
        linearizable_as_local,
        lease_never_expires,
        bounded_as_local,
        session_without_token,
        always_complete,
        levels_met_at_once,
        search_by_mailbox,
        usage_as_it_is_stored,
        undelete_what_is_cleared,
    )
}


class MutantChild(ChildProcess):
    """A child process that runs with the named mutant applied."""

    def __init__(self, mutant: str, name: str, arguments: Sequence[str], log_path: Path) -> None:
        super().__init__(name, arguments, log_path)
        start = (sys.executable, "-P", __file__, mutant, CLI)
        self._command = (*start, *arguments, "--with-parent")


def main() -> None:
    """Apply the mutant and run the given module as `__main__`."""
    mutant, module = sys.argv[1:3]
    MUTANTS[mutant]()
    sys.argv = [module, *sys.argv[3:]]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
