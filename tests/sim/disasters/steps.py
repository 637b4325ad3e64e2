"""The steps that a disaster history can contain.

Each step has its own random number generator, so its choices do not change when other steps are
removed during shrinking. A step that is not possible in the current state does nothing and returns
False.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from random import Random
from typing import Final

from tests.sim.disasters.account_model import (
    INBOX,
    AccountModel,
    CorruptAccountError,
    LiveShard,
    MessageModel,
)
from tests.sim.disasters.history import (
    ACCOUNTS,
    DisasterHistory,
    GuaranteeViolation,
    ViolationKind,
    format_node_names,
)
from tests.sim.disasters.nodes import SimulatedNode
from tests.sim.disasters.product import GROUP, NotArchivedError, damage_store, has_quarantined_copy

from mailraft.client.results import NewMessage
from mailraft.wire import tokens

StepFunction = Callable[[DisasterHistory, Random], Awaitable[bool]]
MINUTE_MS, DAY_MS = 60_000, 86_400_000

# ---- clients -------------------------------------------------------------------------------------


async def deliver_to_random_account(history: DisasterHistory, rng: Random) -> bool:
    """Deliver a message to a random account."""
    account = rng.choice(ACCOUNTS)
    await deliver(history, account, rng)
    return True


async def deliver(history: DisasterHistory, account: str, rng: Random) -> None:
    """Deliver a message, which is acknowledged if a majority stores it."""
    number, raw = history.message_factory.write(rng.choice((20, 20, 40)))

    def add_message(contents: AccountModel, clock_ms: int) -> AccountModel:
        return contents.with_mail(number, MessageModel(frozenset({INBOX}), clock_ms))

    call = history.client.deliver(raw, [account])
    history.counts.acknowledged += await history.run_call(
        account, f"message {number} is delivered", add_message, call
    )


async def import_old_message(history: DisasterHistory, rng: Random) -> bool:
    """Import a message that keeps an internal date in the past."""
    account = rng.choice(ACCOUNTS)
    number, raw = history.message_factory.write(20)
    received_ms = history.clock.now_ms - rng.randrange(1, 400) * DAY_MS // 10
    mailbox = rng.choice(sorted(history.account_readings[account].mailboxes))

    def add_message(contents: AccountModel, _clock_ms: int) -> AccountModel:
        return contents.with_mail(number, MessageModel(frozenset({mailbox}), received_ms))

    received = dt.datetime.fromtimestamp(received_ms / 1000, dt.UTC)
    mailbox_id = tokens.format_mailbox_id(history.account_readings[account].mailboxes[mailbox])
    call = history.client.append(account, [NewMessage(raw, (), received)], mailbox_id)
    description = f"message {number} is imported into {mailbox}, received {received:%Y-%m-%d}"
    history.counts.acknowledged += await history.run_call(account, description, add_message, call)
    return True


async def move_or_link(history: DisasterHistory, rng: Random) -> bool:
    """Move a message, or link it into an additional mailbox."""
    account = rng.choice(ACCOUNTS)
    chosen, reading = _choose_message(history, account, rng), history.account_readings[account]
    others = sorted(reading.mailboxes.keys() - chosen[1].mailboxes) if chosen is not None else []
    if chosen is None or not others:
        return False
    number, mail = chosen
    mailbox = rng.choice(others)
    left = mail.mailboxes if rng.random() < 0.6 else frozenset[str]()

    def update_mailboxes(contents: AccountModel, _clock_ms: int) -> AccountModel:
        return contents.with_changed(
            number, lambda each: replace(each, mailboxes=each.mailboxes - left | {mailbox})
        )

    call = history.client.update_memberships(
        account,
        [tokens.format_message_id(reading.messages[number])],
        add=[tokens.format_mailbox_id(reading.mailboxes[mailbox])],
        remove=[tokens.format_mailbox_id(reading.mailboxes[each]) for each in sorted(left)],
    )
    description = f"message {number} is {'moved' if left else 'linked'} to {mailbox}"
    await history.run_call(account, description, update_mailboxes, call)
    return True


async def add_keyword(history: DisasterHistory, rng: Random) -> bool:
    """Add a keyword to a random message."""
    account = rng.choice(ACCOUNTS)
    chosen = _choose_message(history, account, rng)
    if chosen is None:
        return False
    number, _ = chosen
    word = rng.choice(("$seen", "$flagged", "work"))

    def update_keywords(contents: AccountModel, _clock_ms: int) -> AccountModel:
        return contents.with_changed(
            number, lambda each: replace(each, keywords=each.keywords | {word})
        )

    message = tokens.format_message_id(history.account_readings[account].messages[number])
    call = history.client.modify_keywords(account, [message], add=[word])
    description = f"message {number} gets the keyword {word}"
    await history.run_call(account, description, update_keywords, call)
    return True


async def expunge(history: DisasterHistory, rng: Random) -> bool:
    """Expunge a random message, as its owner would."""
    account = rng.choice(ACCOUNTS)
    chosen = _choose_message(history, account, rng)
    if chosen is None:
        return False
    number, _ = chosen
    message = tokens.format_message_id(history.account_readings[account].messages[number])
    call = history.client.expunge_messages(account, [message])
    description = f"message {number} is expunged"
    await history.run_call(account, description, lambda contents, _: contents.without(number), call)
    return True


async def create_mailbox(history: DisasterHistory, rng: Random) -> bool:
    """Create a mailbox, which the model identifies by this original name."""
    account = rng.choice(ACCOUNTS)
    history.message_factory.mailboxes += 1
    mailbox = f"box{history.message_factory.mailboxes}"
    call = history.client.create_mailbox(account, mailbox)
    description = f"{mailbox} is created"
    return await history.run_call(
        account, description, lambda contents, _: contents.with_mailbox(mailbox, mailbox), call
    )


async def rename(history: DisasterHistory, rng: Random) -> bool:
    """Rename a random mailbox other than INBOX."""
    account = rng.choice(ACCOUNTS)
    mailboxes = sorted(history.account_readings[account].mailboxes.keys() - {INBOX})
    if not mailboxes:
        return False
    mailbox = rng.choice(mailboxes)
    history.message_factory.mailboxes += 1
    name = f"{mailbox}.{history.message_factory.mailboxes}"
    mailbox_id = tokens.format_mailbox_id(history.account_readings[account].mailboxes[mailbox])
    call = history.client.update_mailbox(account, mailbox_id, name=name)
    description = f"{mailbox} is renamed to {name}"
    await history.run_call(
        account, description, lambda contents, _: contents.with_mailbox(mailbox, name), call
    )
    return True


def _choose_message(
    history: DisasterHistory, account: str, rng: Random
) -> tuple[int, MessageModel] | None:
    messages = history.account_readings[account].contents.messages
    return rng.choice(sorted(messages.items(), key=lambda each: each[0])) if messages else None


# ---- nodes ---------------------------------------------------------------------------------------


async def crash(history: DisasterHistory, rng: Random) -> bool:
    """Cut the power of a random node, and elect a leader if a majority remains."""
    up = [each for each in history.cluster.members() if each.up]
    if not up:
        return False
    node = rng.choice(up)
    led = node is history.cluster.leader
    node.crash()
    history.log(f"n{node.number}{', the leader,' if led else ''} loses power")
    history.elect()
    return True


async def heal_all(history: DisasterHistory, _rng: Random) -> bool:
    """Start all stopped nodes and make every node reachable."""
    down = [each for each in history.cluster.members() if not each.up]
    if not down and not history.cluster.unreachable:
        return False
    for each in down:
        each.start()
    history.cluster.unreachable.clear()
    history.log("all nodes are up and reachable")
    history.elect()
    return True


async def partition_followers(history: DisasterHistory, rng: Random) -> bool:
    """Make some followers unreachable, so that they lag or the leader is isolated."""
    members = history.cluster.members()
    some = rng.sample(members, rng.choice((1, 1, 2)) if len(members) > 1 else 0)
    history.cluster.unreachable = {
        each.number for each in some if each is not history.cluster.leader
    }
    if history.cluster.unreachable:
        history.log(f"unreachable, unless it is the leader: {format_node_names(some)}")
    return bool(history.cluster.unreachable)


async def corrupt_store(
    history: DisasterHistory, rng: Random, node: SimulatedNode | None = None
) -> bool:
    """Damage a node's store, so that the node restarts with an empty store and is rebuilt."""
    node = node or await _choose_node_to_damage(history, rng)
    if node is None:
        return False
    node.quarantined_log_end = node.log_end
    damage_store(node)
    node.crash()
    node.start()
    history.log(f"the store of n{node.number} is damaged; it is quarantined and replaced")
    history.elect()
    _refill(history, node, rng)
    return True


async def corrupt_replica(
    history: DisasterHistory, rng: Random, node: SimulatedNode | None = None
) -> bool:
    """Report one replica as damaged, so that it is quarantined and rebuilt."""
    node = node or await _choose_node_to_damage(history, rng)
    if node is None:
        return False
    if history.cluster.unreachable:
        return False  # The replica would be kept.
    node.quarantined_log_end = node.log_end
    await node.repairs.on_damaged(GROUP, "a row is damaged")
    await node.repairs.run_round()
    for each in history.cluster.members():
        await each.repairs.verifier.run_round()
    await node.repairs.run_round()
    assert has_quarantined_copy(node), node.repairs.list_damage()
    history.elect()
    history.log(f"the replica of n{node.number} is damaged; it is quarantined and replaced")
    _refill(history, node, rng)
    return True


async def refill(history: DisasterHistory, rng: Random) -> bool:
    """Let each rejoining replica fetch some or all of its missing data from the leader."""
    waiting = [each for each in history.cluster.members() if each.serves and not each.is_voting]
    for each in waiting:
        _refill(history, each, rng)
        await each.run_repairs()
    return bool(waiting)


async def is_intact(history: DisasterHistory) -> bool:
    """Return whether the shard serves, and has three running voters that need no repair."""
    members = history.cluster.members()
    for each in members:
        if each.up:
            await each.run_repairs()
    intact = [each for each in members if each.is_voting and not has_quarantined_copy(each)]
    return history.cluster.serves and len(intact) == len(members) == 3


async def _choose_node_to_damage(history: DisasterHistory, rng: Random) -> SimulatedNode | None:
    """Choose a node to damage, or None unless all members are healthy with empty quarantines."""
    members = history.cluster.members()
    for each in members:
        if each.up:
            await each.run_repairs()
    healthy = [each for each in members if each.is_voting and not has_quarantined_copy(each)]
    return rng.choice(healthy) if len(healthy) == len(members) > 2 else None


def _refill(history: DisasterHistory, node: SimulatedNode, rng: Random) -> None:
    if history.cluster.leader is None or node is history.cluster.leader:
        return
    share = rng.choice((0.0, rng.random(), 1.0))
    if share:
        history.cluster.refill(node, share)
        history.log(f"n{node.number} has recovered its log up to index {node.log_end[1]}")


async def lose_majority(history: DisasterHistory, rng: Random) -> bool:
    """Destroy a majority of the nodes with their disks, and force a survivor.

    The survivors may have been lagging. The operator usually adds new nodes afterwards.
    """
    members = history.cluster.members()
    if len(members) < 3:
        return False
    destroyed = rng.sample(members, len(members) // 2 + 1)
    if history.cluster.leader in destroyed and rng.random() < 0.7:
        history.cluster.unreachable = {each.number for each in members if each not in destroyed}
        for name in rng.choices([*CLIENT_NAMES, *["backup"] * 3], k=rng.randrange(1, 8)):
            await run_step(history, name, rng)
            await history.poll()
    await destroy_and_recover(history, destroyed, rng)
    return True


async def destroy_and_recover(
    history: DisasterHistory, destroyed: list[SimulatedNode], rng: Random
) -> None:
    """Destroy nodes without which the shard has no majority, and force a survivor."""
    history.cluster.lose(destroyed)
    history.log(f"permanently lost: {format_node_names(destroyed)}")
    history.cluster.unreachable.clear()
    for each in history.cluster.members():
        if not each.up:
            each.start()
        await each.run_repairs()
    history.elect()
    await history.recover()
    if rng.random() < 0.8:
        history.cluster.grow(2, witness=history.uses_witness)
        history.log(f"the shard has replicas on {format_node_names(history.cluster.members())}")


async def jump_clocks(history: DisasterHistory, rng: Random) -> bool:
    """Move all clocks forward or back by up to five minutes."""
    by_ms = rng.choice((-1, 1)) * rng.randrange(1, 5 * MINUTE_MS)
    history.clock.advance_ms(by_ms)
    history.log(
        f"the clocks jump {'forward' if by_ms > 0 else 'back'} by {abs(by_ms) / 1000:.0f} s"
    )
    return True


async def compact_logs(history: DisasterHistory, _rng: Random) -> bool:
    """Compact the logs, which leaves a gap in the archive if entries were not yet archived."""
    history.cluster.compact()
    history.log("the logs are compacted")
    return True


# ---- backups -------------------------------------------------------------------------------------


async def backup(history: DisasterHistory, _rng: Random, *, full: bool = False) -> bool:
    """Take a backup, which reuses the bodies of the previous one unless `full` is set."""
    if not history.cluster.serves:
        return False
    manifest = None
    with history.tolerate_bucket_faults():
        manifest = await history.backups.create(history.cluster, full=full)
    if manifest is None:
        return False
    history.record_backup(manifest)
    based_on = (
        f", based on {history.format_backup_name(manifest.parent)}" if manifest.parent else ""
    )
    history.log(f"{history.format_backup_name(manifest.id)} is taken{based_on}")
    return True


async def full_backup(history: DisasterHistory, rng: Random) -> bool:
    """Take a full backup, which reuses no data from earlier backups."""
    return await backup(history, rng, full=True)


async def archive(history: DisasterHistory, _rng: Random) -> bool:
    """Start or restart `backup stream`."""
    if not history.cluster.serves:
        return False
    history.stream = None
    stream = history.backups.stream(
        history.cluster, history.streamed.append, history.on_stream_backup
    )
    history.log("`backup stream` is started")
    with history.tolerate_bucket_faults():
        await stream.begin()
        history.stream = stream
    await history.poll()
    return True


async def restore(history: DisasterHistory, rng: Random, *, keep_new: bool = False) -> bool:
    """Restore an account in place, to the newest state or to a point in time."""
    account = rng.choice(ACCOUNTS)
    at_ms = _choose_restore_time(history, rng)
    if "" not in history.promised or not history.cluster.serves:
        return False
    try:
        backed_up = history.compare_backup(at_ms)
    except NotArchivedError:
        return False
    if account not in backed_up:
        return False
    option = f"{_format_at_option(history, at_ms)}{' --keep-new' if keep_new else ''}"
    history.log(f"restore account {account}{option}")
    before = history.timeline.now.accounts[account]
    arrived = await history.restore(account, rng, at_ms=at_ms, keep_new=keep_new)
    expected = backed_up[account].restore_over(before) if keep_new else backed_up[account]
    expected = expected.restore_over(arrived)
    actual = history.timeline.now.accounts[account]
    if actual != expected:
        kind = (
            _classify_violation(backed_up[account], before, actual)
            if keep_new
            else ViolationKind.WRONG_RESTORE
        )
        raise GuaranteeViolation.from_difference(kind, {account: expected}, {account: actual})
    return True


def _classify_violation(
    backed_up: AccountModel, before: AccountModel, actual: AccountModel
) -> ViolationKind:
    """Return the most serious guarantee that a restore with --keep-new violated."""
    if backed_up.messages.keys() - actual.messages.keys():
        return ViolationKind.WRONG_RESTORE
    if before.messages.keys() - actual.messages.keys():
        return ViolationKind.NEW_LOST
    return (
        ViolationKind.NEW_RENAMED
        if before.mailboxes.keys() - actual.mailboxes.keys()
        else ViolationKind.WRONG_RESTORE
    )


async def restore_with_keep_new(history: DisasterHistory, rng: Random) -> bool:
    """Restore an account in place with --keep-new."""
    return await restore(history, rng, keep_new=True)


async def restore_lost(history: DisasterHistory, rng: Random) -> bool:
    """Restore the messages lost in the last forced recovery, leaving all others unchanged."""
    if history.before_recovery is None or not history.cluster.serves:
        return False
    account = rng.choice(ACCOUNTS)
    try:
        backed_up = history.compare_backup(None, before_recovery=True)
    except NotArchivedError:
        return False
    history.log(f"restore account {account} --before-recovery")
    before = history.timeline.now.accounts[account]
    # Messages that this history once had were deleted by their owner and must not be restored.
    lost = backed_up[account].messages.keys() - history.timeline.collect_all_messages(account)
    arrived = await history.restore(account, rng, at_ms=None, before_recovery=True)
    actual = history.timeline.now.accounts[account]
    if before.messages.keys() | arrived.messages.keys() | lost != actual.messages.keys():
        back = {number: backed_up[account].messages[number] for number in lost}
        expected = AccountModel(actual.mailboxes, {**back, **before.messages, **arrived.messages})
        raise GuaranteeViolation.from_difference(
            ViolationKind.WRONG_RESTORE, {account: expected}, {account: actual}
        )
    return True


async def restore_into_new_account(history: DisasterHistory, rng: Random) -> bool:
    """Restore an account into a new account."""
    account, at_ms = rng.choice(ACCOUNTS), _choose_restore_time(history, rng)
    if "" not in history.promised or not history.cluster.serves:
        return False
    try:
        backed_up = history.compare_backup(at_ms)
    except NotArchivedError:
        return False
    if account not in backed_up:
        return False
    history.others += 1
    into = f"{account}-then{history.others}"
    history.log(f"restore account {account}{_format_at_option(history, at_ms)} --into {into}")
    await history.restore(account, None, at_ms=at_ms, into=into)
    actual = history.timeline.now.accounts[into]
    if actual != backed_up[account]:
        raise GuaranteeViolation.from_difference(
            ViolationKind.WRONG_RESTORE, {into: backed_up[account]}, {into: actual}
        )
    return True


async def restore_all(history: DisasterHistory, rng: Random) -> bool:
    """Restore the cluster into a new one; it may be interrupted, receive mail and be rerun."""
    if "" not in history.promised:
        return False
    backed_up = history.compare_backup(None)
    history.others += 1
    new = history.create_cluster(f"cluster-b{history.others}", rng, size=1)
    fail_at_call = rng.choice((0, rng.randrange(1, 40)))
    history.log("restore cluster into a new cluster")
    ended = await history.restore_all(new, fail_at_call)
    arrived = await history.deliver_to_all(new) if rng.random() < 0.7 or not ended else {}
    if arrived or not ended:
        history.log("restore cluster again")
        await history.restore_all(new, 0)
    assert new.leader is not None
    expected = {
        account: contents.restore_over(arrived.get(account, contents))
        for account, contents in backed_up.items()
    }
    try:
        actual = history.read_all_accounts(LiveShard(new.leader.store, GROUP))
    except CorruptAccountError as error:
        raise GuaranteeViolation(ViolationKind.WRONG_RESTORE, str(error)) from None
    if actual != expected:
        raise GuaranteeViolation.from_difference(
            ViolationKind.REPEATED_RESTORE if arrived else ViolationKind.WRONG_RESTORE,
            expected,
            actual,
        )
    return True


def _choose_restore_time(history: DisasterHistory, rng: Random) -> int | None:
    """Choose a restore time at random. None stands for the newest state."""
    moments = rng.choice(history.timeline.histories)
    return rng.choice((None, None, rng.choice(moments[len(moments) // 2 :]).clock_ms))


def _format_at_option(history: DisasterHistory, at_ms: int | None) -> str:
    return "" if at_ms is None else f" --at {history.format_time(at_ms)}"


CLIENTS: Final[Mapping[str, tuple[StepFunction, int]]] = {  # each step with its relative weight
    "delivery": (deliver_to_random_account, 8),
    "old mail": (import_old_message, 3),
    "filing": (move_or_link, 2),
    "keyword": (add_keyword, 2),
    "expunge": (expunge, 2),
    "new mailbox": (create_mailbox, 1),
    "renamed mailbox": (rename, 1),
}
CLIENT_NAMES: Final = tuple(name for name, (_, weight) in CLIENTS.items() for _ in range(weight))
EVENTS: Final[Mapping[str, StepFunction]] = {
    "crash": crash,
    "unreached": partition_followers,
    "damaged store": corrupt_store,
    "damaged replica": corrupt_replica,
    "lost majority": lose_majority,
    "clock jump": jump_clocks,
    "compaction": compact_logs,
    "backup": backup,
    "full backup": full_backup,
    "archive": archive,
    "restore": restore,
    "restore --keep-new": restore_with_keep_new,
    "restore --before-recovery": restore_lost,
    "restore --into": restore_into_new_account,
    "restore cluster": restore_all,
}
RECOVERY_STEPS: Final[Mapping[str, StepFunction]] = {"comes back": heal_all, "refill": refill}
STEPS: Final[Mapping[str, StepFunction]] = {
    **{name: step for name, (step, _) in CLIENTS.items()},
    **EVENTS,
    **RECOVERY_STEPS,
}


async def run_step(
    history: DisasterHistory, name: str, rng: Random, known: Mapping[str, StepFunction] = STEPS
) -> None:
    """Advance the clock, run the named step, and count the step if it had an effect."""
    history.clock.advance_ms(
        rng.choice((1, 1000, MINUTE_MS, 60 * MINUTE_MS)) * rng.randrange(1, 10)
    )
    history.counts.events[name] += 1
    if not await known[name](history, rng):
        history.counts.events[name] -= 1
