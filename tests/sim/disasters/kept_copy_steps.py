"""A step in which the mail that a forced recovery has lost returns from an old node's disk."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from random import Random
from typing import Final

from tests.sim.disasters import (
    backup_steps,
    client_steps,
    fault_steps,
    recovery_steps,
    rename_steps,
)
from tests.sim.disasters.account_model import get_user
from tests.sim.disasters.history import USERS, DisasterHistory, StepFunction, format_node_names
from tests.sim.disasters.lost_changes import DivergedStates
from tests.sim.disasters.nodes import GROUP, SimulatedNode
from tests.sim.disasters.timeline import Accounts
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind

from mailraft.cluster.backup.restoring.from_copies import restore_from_copy
from mailraft.cluster.ops.kept_mail import KeptMailChecker
from mailraft.node.engine.files import quarantine


async def fail_over_and_restore(history: DisasterHistory, rng: Random) -> bool:
    """Force a lagging replica while the others are down, and restore the rest from one of them."""
    cluster = history.cluster
    if not await fault_steps.make_intact(history):
        return False
    survivor = rng.choice(cluster.list_full_members())
    cluster.isolate([survivor])
    history.log(f"n{survivor.number} is cut off")
    await cluster.settle()
    await _work(history, rng)
    source = cluster.leader
    source.store.flush()
    old_accounts = history.accounts
    others = [each for each in cluster.members() if each is not survivor]
    cluster.lose(others, keeps_disks=True)
    history.log(f"{format_node_names(others)} are down, and keep their disks")
    await recovery_steps.recover(history)
    states = DivergedStates(old_accounts, history.accounts)
    returns = rng.random() < 0.6
    directory = await _let_return(history, source) if returns else source.directory
    await rename_steps.resume_renames(history)
    await _work(history, rng)
    for _ in range(rng.choice((1, 2))):
        if returns:
            await _check_report(history, source, old_accounts)
        await _restore(history, directory, states, rng)
        await client_steps.expunge(history, rng)
    await recovery_steps.replace_lost_nodes(history, rng)
    return True


async def _work(history: DisasterHistory, rng: Random) -> None:
    await client_steps.run_some(history, rng)
    if rng.random() < 0.15:
        await rename_steps.rename(history, rng)
        await client_steps.run_some(history, rng, 2)
    await history.cluster.settle()


async def _let_return(history: DisasterHistory, node: SimulatedNode) -> Path:
    """Start an old node, and return the copy that it keeps when it learns of the recovery."""
    history.cluster.nodes[node.number] = node
    await node.start()
    await history.cluster.wait_until(lambda: GROUP not in node.runtime.replicas, "a kept copy")
    history.log(f"n{node.number} returns, and keeps a copy")
    names = quarantine.list_kept(node.directory)
    if not names:
        description = f"n{node.number} has deleted its replica without keeping a copy"
        raise GuaranteeViolation(ViolationKind.LOST, description)
    return node.directory / names[-1]


def _list_lost(history: DisasterHistory, old_accounts: Accounts) -> dict[str, set[int]]:
    """Return the messages of the old accounts that the current history has never had."""
    return {
        name: backup_steps.list_lost_messages(history, name, contents)
        for name, contents in old_accounts.items()
        if not contents.targets
    }


async def _check_report(history: DisasterHistory, node: SimulatedNode, old: Accounts) -> None:
    """Check that `unsafe drop-copies` would not call a copy with lost mail dispensable."""
    checker = KeptMailChecker(history.client, history.cluster.connect_backup())
    report = await checker.check(node.number, quarantine.list_kept(node.directory)[-1])
    lost = {name: len(each) for name, each in _list_lost(history, old).items() if each}
    # An account whose rename has left no alias cannot be found, so all its mail counts as missing.
    counted = {n: count for n, count in report.missing.items() if n in history.list_user_accounts()}
    expected = {n: count for n, count in lost.items() if n in history.list_user_accounts()}
    if report.unchecked or counted != expected or not lost.keys() <= report.missing.keys():
        description = f"the copy lacks {lost}, but the report says that it {report.describe()}"
        raise GuaranteeViolation(ViolationKind.WRONG_REPORT, description)


async def _restore(
    history: DisasterHistory, directory: Path, states: DivergedStates, rng: Random
) -> None:
    """Run `mailraft restore --from-copy`, which must restore or name all that was lost."""
    old = states.old
    history.log("restore from the copy")
    before = history.accounts
    lost = _list_lost(history, old)
    target = backup_steps.connect_target(history.cluster, history.client)

    def restore():
        return restore_from_copy(directory, target, scratch_directory=history.backups.scratch)

    with history.model.allow_changes(lambda name: get_user(name) in USERS):
        if rng.random() < 0.3:
            await history.run_until_killed(restore(), rng.randrange(1, 20))
        result = await restore()
    history.counts.details["restores from a kept copy"] += 1
    states.check_restore(before, history.accounts, history.list_user_accounts(), result)
    for name, numbers in lost.items():
        is_named = any(each.startswith(f"{name}: ") for each in result.failed)
        if name in history.list_user_accounts():
            backup_steps.check_lost_changes(history, name, old[name], before[name], numbers)
            history.counts.details["messages restored from a kept copy"] += len(numbers)
        elif numbers and not is_named:
            description = f"the messages {sorted(numbers)} of {name} are neither restored nor named"
            raise GuaranteeViolation(ViolationKind.WRONG_REPORT, description, len(numbers))


EVENTS: Final[Mapping[str, StepFunction]] = {"kept copy": fail_over_and_restore}
