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

from tests.sim.disasters.cluster import Cluster
from tests.sim.disasters.history import (
    ACCOUNTS,
    Fault,
    History,
    Kind,
    names_of,
)
from tests.sim.disasters.nodes import Node
from tests.sim.disasters.pictures import INBOX, Live, Mail, NotWholeError, Picture
from tests.sim.disasters.product import GROUP, NotArchivedError, damage_store, keeps_aside

from mailraft.client.results import NewMessage
from mailraft.wire import tokens

Step = Callable[[History, Random], Awaitable[bool]]
MINUTE_MS, DAY_MS = 60_000, 86_400_000

# ---- clients -------------------------------------------------------------------------------------


async def delivery(it: History, chance: Random) -> bool:
    """Deliver a message to a random account."""
    account = chance.choice(ACCOUNTS)
    await deliver(it, account, chance)
    return True


async def deliver(it: History, account: str, chance: Random) -> None:
    """Deliver a message, which is acknowledged if a majority stores it."""
    number, raw = it.post.write(chance.choice((20, 20, 40)))

    def arrives(picture: Picture, clock_ms: int) -> Picture:
        return picture.with_mail(number, Mail(frozenset({INBOX}), clock_ms))

    call = it.client.deliver(raw, [account])
    it.counts.acknowledged += await it.ask(account, f"message {number} is delivered", arrives, call)


async def old_mail(it: History, chance: Random) -> bool:
    """Import a message that keeps an internal date in the past."""
    account = chance.choice(ACCOUNTS)
    number, raw = it.post.write(20)
    received_ms = it.clock.now_ms - chance.randrange(1, 400) * DAY_MS // 10
    box = chance.choice(sorted(it.shown[account].boxes))

    def arrives(picture: Picture, _clock_ms: int) -> Picture:
        return picture.with_mail(number, Mail(frozenset({box}), received_ms))

    received = dt.datetime.fromtimestamp(received_ms / 1000, dt.UTC)
    mailbox_id = tokens.mailbox_id(it.shown[account].boxes[box])
    call = it.client.append(account, [NewMessage(raw, (), received)], mailbox_id)
    what = f"message {number} is imported into {box}, received {received:%Y-%m-%d}"
    it.counts.acknowledged += await it.ask(account, what, arrives, call)
    return True


async def filing(it: History, chance: Random) -> bool:
    """Move a message, or link it into an additional mailbox."""
    account = chance.choice(ACCOUNTS)
    found, shown = _any_mail(it, account, chance), it.shown[account]
    others = sorted(shown.boxes.keys() - found[1].places) if found is not None else []
    if found is None or not others:
        return False
    number, mail = found
    box = chance.choice(others)
    left = mail.places if chance.random() < 0.6 else frozenset[str]()

    def files(picture: Picture, _clock_ms: int) -> Picture:
        return picture.with_changed(
            number, lambda each: replace(each, places=each.places - left | {box})
        )

    call = it.client.update_memberships(
        account,
        [tokens.message_id(shown.mails[number])],
        add=[tokens.mailbox_id(shown.boxes[box])],
        remove=[tokens.mailbox_id(shown.boxes[each]) for each in sorted(left)],
    )
    what = f"message {number} is {'moved' if left else 'linked'} to {box}"
    await it.ask(account, what, files, call)
    return True


async def keyword(it: History, chance: Random) -> bool:
    """Add a keyword to a random message."""
    account = chance.choice(ACCOUNTS)
    found = _any_mail(it, account, chance)
    if found is None:
        return False
    number, _ = found
    word = chance.choice(("$seen", "$flagged", "work"))

    def marks(picture: Picture, _clock_ms: int) -> Picture:
        return picture.with_changed(
            number, lambda each: replace(each, keywords=each.keywords | {word})
        )

    message = tokens.message_id(it.shown[account].mails[number])
    call = it.client.modify_keywords(account, [message], add=[word])
    what = f"message {number} gets the keyword {word}"
    await it.ask(account, what, marks, call)
    return True


async def expunge(it: History, chance: Random) -> bool:
    """Expunge a random message, as its owner would."""
    account = chance.choice(ACCOUNTS)
    found = _any_mail(it, account, chance)
    if found is None:
        return False
    number, _ = found
    message = tokens.message_id(it.shown[account].mails[number])
    call = it.client.expunge_messages(account, [message])
    what = f"message {number} is expunged"
    await it.ask(account, what, lambda picture, _: picture.without(number), call)
    return True


async def new_mailbox(it: History, chance: Random) -> bool:
    """Create a mailbox, which the model identifies by this original name."""
    account = chance.choice(ACCOUNTS)
    it.post.boxes += 1
    box = f"box{it.post.boxes}"
    call = it.client.create_mailbox(account, box)
    what = f"{box} is created"
    return await it.ask(account, what, lambda picture, _: picture.with_box(box, box), call)


async def rename(it: History, chance: Random) -> bool:
    """Rename a random mailbox other than INBOX."""
    account = chance.choice(ACCOUNTS)
    boxes = sorted(it.shown[account].boxes.keys() - {INBOX})
    if not boxes:
        return False
    box = chance.choice(boxes)
    it.post.boxes += 1
    name = f"{box}.{it.post.boxes}"
    mailbox_id = tokens.mailbox_id(it.shown[account].boxes[box])
    call = it.client.update_mailbox(account, mailbox_id, name=name)
    what = f"{box} is renamed to {name}"
    await it.ask(account, what, lambda picture, _: picture.with_box(box, name), call)
    return True


def _any_mail(it: History, account: str, chance: Random) -> tuple[int, Mail] | None:
    mails = it.shown[account].picture.mails
    return chance.choice(sorted(mails.items(), key=lambda each: each[0])) if mails else None


# ---- nodes ---------------------------------------------------------------------------------------


async def crash(it: History, chance: Random) -> bool:
    """Cut the power of a random node, and elect a leader if a majority remains."""
    up = [each for each in it.cluster.members() if each.up]
    if not up:
        return False
    node = chance.choice(up)
    led = node is it.cluster.leader
    node.crash()
    it.tell(f"n{node.number}{', the leader,' if led else ''} loses power")
    it.elect()
    return True


async def comes_back(it: History, _chance: Random) -> bool:
    """Start all stopped nodes and make every node reachable."""
    down = [each for each in it.cluster.members() if not each.up]
    if not down and not it.cluster.unreached:
        return False
    for each in down:
        each.start()
    it.cluster.unreached.clear()
    it.tell("all nodes are up and reachable")
    it.elect()
    return True


async def unreached(it: History, chance: Random) -> bool:
    """Make some followers unreachable, so that they lag or the leader is isolated."""
    members = it.cluster.members()
    some = chance.sample(members, chance.choice((1, 1, 2)) if len(members) > 1 else 0)
    it.cluster.unreached = {each.number for each in some if each is not it.cluster.leader}
    if it.cluster.unreached:
        it.tell(f"unreachable, unless it is the leader: {names_of(some)}")
    return bool(it.cluster.unreached)


async def damaged_store(it: History, chance: Random) -> bool:
    """Damage a node's store, so that the node restarts with an empty store and is rebuilt."""
    node = await _damageable(it, chance)
    if node is None:
        return False
    node.set_aside_end = node.log_end
    damage_store(node)
    node.crash()
    node.start()
    it.tell(f"the store of n{node.number} is damaged; it is quarantined and replaced")
    it.elect()
    _refill(it, node, chance)
    return True


async def damaged_replica(it: History, chance: Random) -> bool:
    """Report one replica as damaged, so that it is quarantined and rebuilt."""
    node = await _damageable(it, chance)
    if node is None:
        return False
    node.set_aside_end = node.log_end
    await node.repairs.damaged(GROUP, "a body is damaged")
    it.elect()
    await node.repairs.turn()
    it.tell(f"the replica of n{node.number} is damaged; it is quarantined and replaced")
    _refill(it, node, chance)
    return True


async def refill(it: History, chance: Random) -> bool:
    """Let each rejoining replica fetch some or all of its missing data from the leader."""
    waiting = [each for each in it.cluster.members() if each.serves and not each.remembers]
    for each in waiting:
        _refill(it, each, chance)
        await each.look_after_repairs()
    return bool(waiting)


async def _damageable(it: History, chance: Random) -> Node | None:
    """Choose a node to damage, or None unless all members are healthy with empty quarantines."""
    members = it.cluster.members()
    for each in members:
        if each.up:
            await each.look_after_repairs()
    well = [each for each in members if each.remembers and not keeps_aside(each)]
    return chance.choice(well) if len(well) == len(members) > 2 else None


def _refill(it: History, node: Node, chance: Random) -> None:
    if it.cluster.leader is None or node is it.cluster.leader:
        return
    share = chance.choice((0.0, chance.random(), 1.0))
    if share:
        it.cluster.refill(node, share)
        it.tell(f"n{node.number} has recovered its log up to index {node.log_end[1]}")


async def lost_majority(it: History, chance: Random) -> bool:
    """Destroy a majority of the nodes with their disks, and force a survivor.

    The survivors may have been lagging. The operator usually adds new nodes afterwards.
    """
    members = it.cluster.members()
    if len(members) < 3:
        return False
    gone = chance.sample(members, len(members) // 2 + 1)
    if it.cluster.leader in gone and chance.random() < 0.7:
        it.cluster.unreached = {each.number for each in members if each not in gone}
        names = [name for name, (_, weight) in CLIENTS.items() for _ in range(weight)]
        for name in chance.choices([*names, *["backup"] * 3], k=chance.randrange(1, 8)):
            await happens(it, name, chance)
            await it.poll()
    it.cluster.lose(gone)
    it.tell(f"{names_of(gone)} are permanently lost")
    it.cluster.unreached.clear()
    for each in it.cluster.members():
        if not each.up:
            each.start()
        await each.look_after_repairs()
    it.elect()
    await it.recover()
    if chance.random() < 0.8:
        it.cluster.grow(2)
        it.tell(f"the shard has replicas on {names_of(it.cluster.members())}")
    return True


async def clock_jump(it: History, chance: Random) -> bool:
    """Move all clocks forward or back by up to five minutes."""
    by_ms = chance.choice((-1, 1)) * chance.randrange(1, 5 * MINUTE_MS)
    it.clock.pass_ms(by_ms)
    it.tell(f"the clocks jump {'forward' if by_ms > 0 else 'back'} by {abs(by_ms) / 1000:.0f} s")
    return True


async def compaction(it: History, _chance: Random) -> bool:
    """Compact the logs, which leaves a gap in the archive if entries were not yet archived."""
    it.cluster.compact()
    it.tell("the logs are compacted")
    return True


# ---- backups -------------------------------------------------------------------------------------


async def backup(it: History, _chance: Random, *, full: bool = False) -> bool:
    """Take a backup, which reuses the bodies of the previous one unless `full` is set."""
    if not it.cluster.serves:
        return False
    made = await it.backups.create(it.cluster, full=full)
    it.has_backup(made)
    based_on = f", based on {it.named(made.parent)}" if made.parent else ""
    it.tell(f"{it.named(made.id)} is taken{based_on}")
    return True


async def full_backup(it: History, chance: Random) -> bool:
    """Take a full backup, which reuses no data from earlier backups."""
    return await backup(it, chance, full=True)


async def archive(it: History, _chance: Random) -> bool:
    """Start or restart `backup stream`."""
    if not it.cluster.serves:
        return False
    it.stream = it.backups.stream(it.cluster, it.streamed.append, it.took)
    it.tell("`backup stream` is started")
    await it.stream.begin()
    await it.poll()
    return True


async def restore(it: History, chance: Random, *, keep_new: bool = False) -> bool:
    """Restore an account in place, to the newest state or to a point in time."""
    account = chance.choice(ACCOUNTS)
    at_ms = _time(it, chance)
    if "" not in it.promised or not it.cluster.serves:
        return False
    try:
        then = it.compare_backup(at_ms)
    except NotArchivedError:
        return False
    if account not in then:
        return False
    option = f"{_when(it, at_ms)}{' --keep-new' if keep_new else ''}"
    it.tell(f"restore account {account}{option}")
    before = it.past.now.accounts[account]
    came = await it.restore(account, chance, at_ms=at_ms, keep_new=keep_new)
    wanted = then[account].over(before) if keep_new else then[account]
    wanted = wanted.over(came)
    found = it.past.now.accounts[account]
    if found != wanted:
        kind = _why(then[account], before, found) if keep_new else Kind.RESTORED
        raise Fault.between(kind, {account: wanted}, {account: found})
    return True


def _why(then: Picture, before: Picture, found: Picture) -> Kind:
    """Return the most serious guarantee that a restore with --keep-new violated."""
    if then.mails.keys() - found.mails.keys():
        return Kind.RESTORED
    if before.mails.keys() - found.mails.keys():
        return Kind.NEW_LOST
    return Kind.NEW_RENAMED if before.boxes.keys() - found.boxes.keys() else Kind.RESTORED


async def restore_keeping(it: History, chance: Random) -> bool:
    """Restore an account in place with --keep-new."""
    return await restore(it, chance, keep_new=True)


async def restore_lost(it: History, chance: Random) -> bool:
    """Restore the messages lost in the last forced recovery, leaving all others unchanged."""
    if it.before_recovery is None or not it.cluster.serves:
        return False
    account = chance.choice(ACCOUNTS)
    try:
        then = it.compare_backup(None, before_recovery=True)
    except NotArchivedError:
        return False
    it.tell(f"restore account {account} --before-recovery")
    before = it.past.now.accounts[account]
    # Messages that this history once had were deleted by their owner and must not be restored.
    lost = then[account].mails.keys() - it.past.ever_had(account)
    came = await it.restore(account, chance, at_ms=None, before_recovery=True)
    found = it.past.now.accounts[account]
    if before.mails.keys() | came.mails.keys() | lost != found.mails.keys():
        back = {number: then[account].mails[number] for number in lost}
        wanted = Picture(found.boxes, {**back, **before.mails, **came.mails})
        raise Fault.between(Kind.RESTORED, {account: wanted}, {account: found})
    return True


async def restore_beside(it: History, chance: Random) -> bool:
    """Restore an account into a new account."""
    account, at_ms = chance.choice(ACCOUNTS), _time(it, chance)
    if "" not in it.promised or not it.cluster.serves:
        return False
    try:
        then = it.compare_backup(at_ms)
    except NotArchivedError:
        return False
    if account not in then:
        return False
    it.others += 1
    into = f"{account}-then{it.others}"
    it.tell(f"restore account {account}{_when(it, at_ms)} --into {into}")
    await it.restore(account, None, at_ms=at_ms, into=into)
    found = it.past.now.accounts[into]
    if found != then[account]:
        raise Fault.between(Kind.RESTORED, {into: then[account]}, {into: found})
    return True


async def restore_all(it: History, chance: Random) -> bool:
    """Restore the cluster into a new one; it may be interrupted, receive mail and be rerun."""
    if "" not in it.promised:
        return False
    then = it.compare_backup(None)
    it.others += 1
    new = Cluster(f"cluster-b{it.others}", it.folder, it.clock, chance, size=1)
    breaks_off = chance.choice((0, chance.randrange(1, 40)))
    it.tell("restore cluster into a new cluster")
    ended = await it.restore_all(new, breaks_off)
    came = await it.mail_for_all(new) if chance.random() < 0.7 or not ended else {}
    if came or not ended:
        it.tell("restore cluster again")
        await it.restore_all(new, 0)
    assert new.leader is not None
    wanted = {
        account: picture.over(came.get(account, picture)) for account, picture in then.items()
    }
    try:
        found = it.all_of(Live(new.leader.store, GROUP))
    except NotWholeError as error:
        raise Fault(Kind.RESTORED, str(error)) from None
    if found != wanted:
        raise Fault.between(Kind.RUN_AGAIN if came else Kind.RESTORED, wanted, found)
    return True


def _time(it: History, chance: Random) -> int | None:
    """Choose a restore time at random. None stands for the newest state."""
    history = chance.choice(it.past.histories)
    return chance.choice((None, None, chance.choice(history[len(history) // 2 :]).clock_ms))


def _when(it: History, at_ms: int | None) -> str:
    return "" if at_ms is None else f" --at {it.when(at_ms)}"


CLIENTS: Final[Mapping[str, tuple[Step, int]]] = {  # each step with its relative weight
    "delivery": (delivery, 8),
    "old mail": (old_mail, 3),
    "filing": (filing, 2),
    "keyword": (keyword, 2),
    "expunge": (expunge, 2),
    "new mailbox": (new_mailbox, 1),
    "renamed mailbox": (rename, 1),
}
EVENTS: Final[Mapping[str, Step]] = {
    "crash": crash,
    "unreached": unreached,
    "damaged store": damaged_store,
    "damaged replica": damaged_replica,
    "lost majority": lost_majority,
    "clock jump": clock_jump,
    "compaction": compaction,
    "backup": backup,
    "full backup": full_backup,
    "archive": archive,
    "restore": restore,
    "restore --keep-new": restore_keeping,
    "restore --before-recovery": restore_lost,
    "restore --into": restore_beside,
    "restore cluster": restore_all,
}
UPKEEP: Final[Mapping[str, Step]] = {"comes back": comes_back, "refill": refill}
STEPS: Final[Mapping[str, Step]] = {
    **{name: step for name, (step, _) in CLIENTS.items()},
    **EVENTS,
    **UPKEEP,
}


async def happens(it: History, name: str, chance: Random) -> None:
    """Advance the clock, run the named step, and count the step if it had an effect."""
    it.clock.pass_ms(chance.choice((1, 1000, MINUTE_MS, 60 * MINUTE_MS)) * chance.randrange(1, 10))
    it.counts.events[name] += 1
    if not await STEPS[name](it, chance):
        it.counts.events[name] -= 1
