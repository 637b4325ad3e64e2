"""The steps that take backups, and those that restore an account or the cluster from them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from random import Random
from typing import Final

from tests.sim.disasters import client_steps
from tests.sim.disasters.account_model import (
    AccountModel,
    CorruptAccountError,
    LiveShard,
    list_accounts,
)
from tests.sim.disasters.cluster import SimulatedCluster
from tests.sim.disasters.history import DisasterHistory, StepFunction
from tests.sim.disasters.nodes import GROUP
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind

from mailraft.client import AsyncClient
from mailraft.cluster.backup.restoring import restore as product
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError


def connect_target(cluster: SimulatedCluster, client: AsyncClient) -> product.RestoreTarget:
    """Return the connections through which a restore writes to a cluster."""
    return product.RestoreTarget(client, cluster.connect_backup())


async def backup(history: DisasterHistory, _rng: Random, *, full: bool = False) -> bool:
    """Take a backup, which reuses the bodies of the previous one unless `full` is set."""
    backups = history.backups
    if not await history.cluster.settle():
        return False
    manifest = await backups.take(full=full)
    based_on = f", based on {backups.format_name(manifest.parent)}" if manifest.parent else ""
    history.log(f"{backups.format_name(manifest.id)} is taken{based_on}")
    return True


async def full_backup(history: DisasterHistory, rng: Random) -> bool:
    """Take a full backup, which reuses no data from earlier backups."""
    return await backup(history, rng, full=True)


async def archive(history: DisasterHistory, _rng: Random) -> bool:
    """Start or restart `backup stream`."""
    if not await history.cluster.settle():
        return False
    history.log("`backup stream` is started")
    await history.backups.start_stream()
    await history.backups.poll()
    return True


# ---- one account ---------------------------------------------------------------------------------


async def restore(history: DisasterHistory, rng: Random, *, keep_new: bool = False) -> bool:
    """Restore an account in place, to the newest state or to a point in time."""
    account = history.choose_account(rng)
    at_ms = _choose_restore_time(history, rng)
    backed_up = await _read_backed_up(history, account, at_ms)
    if backed_up is None or _has_other_dates(backed_up, history.accounts[account]):
        return False
    option = f"{_format_at_option(history, at_ms)}{' --keep-new' if keep_new else ''}"
    history.log(f"restore account {account}{option}")
    before = history.accounts[account]
    arrived = await _restore_account(history, account, rng, at_ms=at_ms, keep_new=keep_new)
    expected = backed_up.restore_over(before) if keep_new else backed_up
    expected = expected.restore_over(arrived)
    actual = history.accounts[account]
    for number in history.backups.omitted_messages & before.messages.keys():
        expected = expected.with_mail(number, actual.messages.get(number, before.messages[number]))
    if actual != expected:
        kind = _classify(backed_up, before, actual) if keep_new else ViolationKind.WRONG_RESTORE
        raise GuaranteeViolation.from_difference(kind, {account: expected}, {account: actual})
    return True


def _has_other_dates(backed_up: AccountModel, live: AccountModel) -> bool:
    """Return whether two histories have applied different attempts of one delivery.

    A restore takes those for two messages, and the model cannot hold a message twice.
    """
    common = backed_up.messages.keys() & live.messages.keys()
    return any(backed_up.messages[n].received_ms != live.messages[n].received_ms for n in common)


def _classify(backed_up: AccountModel, before: AccountModel, actual: AccountModel) -> ViolationKind:
    """Return the most serious guarantee that a restore with --keep-new violated."""
    if backed_up.messages.keys() - actual.messages.keys():
        return ViolationKind.WRONG_RESTORE
    if before.messages.keys() - actual.messages.keys():
        return ViolationKind.NEW_LOST
    if before.mailboxes.keys() - actual.mailboxes.keys():
        return ViolationKind.NEW_RENAMED
    return ViolationKind.WRONG_RESTORE


async def restore_with_keep_new(history: DisasterHistory, rng: Random) -> bool:
    """Restore an account in place with --keep-new."""
    return await restore(history, rng, keep_new=True)


async def restore_lost(history: DisasterHistory, rng: Random) -> bool:
    """Restore the messages lost in the last forced recovery, leaving all others unchanged."""
    if history.backups.before_recovery is None:
        return False
    account = history.choose_account(rng)
    backed_up = await _read_backed_up(history, account, None, before_recovery=True)
    if backed_up is None:
        return False
    history.log(f"restore account {account} --before-recovery")
    before = history.accounts[account]
    lost = list_lost_messages(history, account, backed_up)
    arrived = await _restore_account(history, account, rng, before_recovery=True)
    check_lost_changes(history, account, backed_up, before.restore_over(arrived), lost)
    return True


def list_lost_messages(history: DisasterHistory, account: str, old: AccountModel) -> set[int]:
    """Return the messages of an abandoned state that no owner has deleted in the newest history."""
    versions = history.timeline.list_versions(account)
    return set(old.messages).difference(*(each.messages for each in versions))


def check_lost_changes(
    history: DisasterHistory, account: str, old: AccountModel, before: AccountModel, lost: set[int]
) -> None:
    """Check that an account has got back its lost messages and documents, and nothing else."""
    actual = history.accounts[account]
    versions = history.timeline.list_versions(account)
    lost_documents = set(old.documents).difference(*(each.documents for each in versions))
    expected_numbers = before.messages.keys() | lost
    if expected_numbers != actual.messages.keys() or lost_documents:
        messages = {n: actual.messages.get(n) or old.messages.get(n) for n in expected_numbers}
        documents = {**actual.documents, **{name: old.documents[name] for name in lost_documents}}
        expected = replace(actual, messages=messages, documents=documents)
        raise GuaranteeViolation.from_difference(
            ViolationKind.WRONG_RESTORE, {account: expected}, {account: actual}
        )


async def restore_into_new_account(history: DisasterHistory, rng: Random) -> bool:
    """Restore an account into a new account."""
    account = history.choose_account(rng)
    at_ms = _choose_restore_time(history, rng)
    backed_up = await _read_backed_up(history, account, at_ms)
    if backed_up is None:
        return False
    into = f"{history.draw_name(f'{account}-')}-then"
    history.log(f"restore account {account}{_format_at_option(history, at_ms)} --into {into}")
    await _restore_account(history, account, None, at_ms=at_ms, into=into)
    actual = history.accounts[into]
    if actual != backed_up:
        raise GuaranteeViolation.from_difference(
            ViolationKind.WRONG_RESTORE, {into: backed_up}, {into: actual}
        )
    return True


async def _read_backed_up(
    history: DisasterHistory, account: str, at_ms: int | None, *, before_recovery: bool = False
) -> AccountModel | None:
    """Return what a restore of an account would write, or None if no restore is possible.

    A message whose body the backup omits is skipped, and stays as it is in the account.
    """
    if "" not in history.backups.promised or not await history.cluster.settle():
        return None
    try:
        contents = history.backups.compare(at_ms, before_recovery=before_recovery).get(account)
    except NotArchivedError:
        return None
    if contents is None or contents.targets:
        return None
    return _without_omitted(history, contents)


def _without_omitted(history: DisasterHistory, contents: AccountModel) -> AccountModel:
    omitted = history.backups.omitted_messages
    return replace(
        contents, messages={n: e for n, e in contents.messages.items() if n not in omitted}
    )


async def _restore_account(
    history: DisasterHistory, account: str, rng: Random | None, into: str = "", **options
) -> AccountModel:
    """Run `mailraft restore account`, and return the messages that were delivered meanwhile.

    With a random number generator, a delivery may begin during the restore.
    """
    numbers = []

    async def deliver() -> None:
        # A delivery that times out may still be stored, so it counts too.
        numbers.append(history.message_factory.count + 1)
        await client_steps.deliver(history, account, rng)

    calls = rng.choice((0, rng.randrange(4, 12))) if rng is not None else 0
    work = product.restore_account(
        history.backups.store,
        history.cluster.id,
        connect_target(history.cluster, history.client),
        account,
        into=into,
        scratch_directory=history.backups.scratch,
        **options,
    )
    with history.model.allow_changes(lambda name: name == (into or account)):
        await history.run_with_event(work, calls, deliver)
    # The message is taken from the state in which it arrived, because the restore may remove it.
    versions = history.timeline.list_versions(account)
    arrived = {n: e.messages[n] for e in reversed(versions) for n in numbers if n in e.messages}
    return AccountModel(messages=arrived)


def _choose_restore_time(history: DisasterHistory, rng: Random) -> int | None:
    """Choose a restore time at random. None stands for the newest state."""
    moments = rng.choice(history.timeline.histories)
    return rng.choice((None, None, rng.choice(moments[len(moments) // 2 :]).clock_ms))


def _format_at_option(history: DisasterHistory, at_ms: int | None) -> str:
    return "" if at_ms is None else f" --at {history.format_time(at_ms)}"


# ---- the cluster ---------------------------------------------------------------------------------


async def restore_all(history: DisasterHistory, rng: Random) -> bool:
    """Restore the cluster into a new one. The command may be killed, and is then run again."""
    if "" not in history.backups.promised:
        return False
    complete = history.backups.compare(None)
    backed_up = {name: _without_omitted(history, each) for name, each in complete.items()}
    new = history.create_cluster(history.draw_name("b"), size=1)
    await new.start()
    history.log("restore cluster into a new cluster")
    async with new.connect() as client:
        work = history.backups.restore_cluster(connect_target(new, client))
        has_ended = await history.run_until_killed(work, rng.choice((0, rng.randrange(1, 40))))
        arrived = {}
        if rng.random() < 0.7 or not has_ended:
            arrived = await _deliver_to_all(history, new, client)
            history.log("restore cluster again")
            result = await history.backups.restore_cluster(connect_target(new, client))
            if backed_up != complete and not result.damaged:
                description = "the restore does not name the messages that it has skipped"
                raise GuaranteeViolation(ViolationKind.WRONG_REPORT, description)
    expected = {
        account: contents.restore_over(arrived.get(account, contents))
        for account, contents in backed_up.items()
    }
    try:
        actual = history.read_all_accounts(LiveShard(new.leader.store, GROUP))
    except CorruptAccountError as error:
        raise GuaranteeViolation(ViolationKind.WRONG_RESTORE, str(error)) from None
    if actual != expected:
        kind = ViolationKind.REPEATED_RESTORE if arrived else ViolationKind.WRONG_RESTORE
        raise GuaranteeViolation.from_difference(kind, expected, actual)
    await new.stop()
    return True


async def _deliver_to_all(
    history: DisasterHistory, new: SimulatedCluster, client: AsyncClient
) -> dict[str, AccountModel]:
    """Deliver a message to every account that already exists in the target cluster."""
    arrived = {}
    shard = LiveShard(new.leader.store, GROUP)
    for account in list_accounts(shard):
        number, raw = history.message_factory.write(20)
        await client.deliver(raw, [account])
        reading = history.message_factory.read_account(shard, account, bodies=False)
        arrived[account] = AccountModel().with_mail(number, reading.contents.messages[number])
        history.log(f"{account} receives message {number} in the new cluster")
    return arrived


EVENTS: Final[Mapping[str, StepFunction]] = {
    "backup": backup,
    "full backup": full_backup,
    "archive": archive,
    "restore": restore,
    "restore --keep-new": restore_with_keep_new,
    "restore --before-recovery": restore_lost,
    "restore --into": restore_into_new_account,
    "restore cluster": restore_all,
}
