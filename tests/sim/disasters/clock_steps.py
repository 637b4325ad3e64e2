"""A step in which wall clocks are wrong by hours or years, and are then corrected.

The leader runs the real comparison of clocks, the keeper of the shard's clock and the housekeeper.
The checks use the true time.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from random import Random
from typing import Final
from unittest import mock

from tests.sim.disasters import steps
from tests.sim.disasters.history import ACCOUNTS, DisasterHistory, GuaranteeViolation, ViolationKind
from tests.sim.disasters.steps import DAY_MS, MINUTE_MS

from mailraft.client.ids import request_ids
from mailraft.node.admin.shard_clocks import ShardClockKeeper
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.queries.changes_shard import count_rewinds
from mailraft.node.peers.clocks import PeerClocks
from mailraft.node.runtime.housekeeper import Housekeeper
from mailraft.v1 import mailbox_pb2
from mailraft.wire import errors, feature_levels

WRONG_CLOCK: Final = "wrong clock"
OFFSETS_MS: Final = (180 * MINUTE_MS, 2 * DAY_MS, 90 * DAY_MS, 365 * DAY_MS, 3650 * DAY_MS)
# No history lasts this long, so the model reports every message that the rule expunges.
RETENTION_MS: Final = 60 * DAY_MS


class ClockIncident:
    """The wall clocks of the nodes and of the other hosts, which run the client and the backups."""

    def __init__(self, history: DisasterHistory) -> None:
        self._history = history
        self._cluster = history.cluster
        self._node_offsets_ms: dict[int, int] = {}
        self._host_offset_ms = 0
        self._expunged_ms: dict[tuple[str, str], int] = {}
        self.start_leader()

    def start_leader(self) -> None:
        """Forget all comparisons of clocks, like a leader that has just started."""
        cluster = self._cluster
        leader = cluster.leader
        assert leader is not None
        self._leader = leader
        self._clocks = PeerClocks(
            self._read_leader_ms,
            lambda: self._history.clock.elapsed_ms / 1000,
            lambda: len(cluster.members()),
        )
        self.keeper = ShardClockKeeper(
            lambda: [leader.replica],
            self._clocks,
            now_s=cluster.now_s,
            feature_level=lambda: feature_levels.LEVEL,
        )

    @contextmanager
    def install(self) -> Iterator[None]:
        """Make the services of the cluster use the leader's clock."""
        with mock.patch.multiple(
            self._cluster, wall_ms=self._read_leader_ms, stamp_ms=self._stamp_ms
        ):
            yield

    def set_offsets(self, node_offsets_ms: dict[int, int], host_offset_ms: int) -> None:
        self._history.clock.now_ms += host_offset_ms - self._host_offset_ms
        self._host_offset_ms = host_offset_ms
        self._node_offsets_ms = node_offsets_ms

    async def run_background_work(self) -> None:
        """Exchange heartbeats, run all due work of the leader, and check what it has purged."""
        cluster = self._cluster
        for node in cluster.members():
            if node is not self._leader:
                self._clocks.on_heartbeat(node.number, self._read_node_ms(node.number))
        housekeeper = Housekeeper(
            lambda: [self._leader.replica],
            now_s=cluster.now_s,
            stamp_ms=self._clocks.stamp_ms,
            settle=cluster.settle,
        )
        while await self.keeper.run_round() or await housekeeper.run_round():
            pass
        await self._check_undelete_window()

    async def _check_undelete_window(self) -> None:
        true_ms = self._read_true_ms()
        recoverable = set()
        for account in ACCOUNTS:
            async for each in self._history.client.list_expunged_messages(account):
                key = account, each.message.id
                recoverable.add(key)
                self._expunged_ms.setdefault(
                    key, true_ms if self._node_offsets_ms else each.expunged_time_ms
                )
        cutoff_ms = true_ms - rules.UNDELETE_WINDOW_DEFAULT_MS
        promised = {key for key, time_ms in self._expunged_ms.items() if time_ms > cutoff_ms}
        if missing := sorted(promised - recoverable):
            raise GuaranteeViolation(ViolationKind.PURGED_EARLY, str(missing), len(missing))

    def _stamp_ms(self) -> int:
        return self._clocks.stamp_ms()

    def _read_true_ms(self) -> int:
        return self._history.clock.now_ms - self._host_offset_ms

    def _read_node_ms(self, number: int) -> int:
        return self._read_true_ms() + self._node_offsets_ms.get(number, 0)

    def _read_leader_ms(self) -> int:
        return self._read_node_ms(self._leader.number)


async def run_with_wrong_clocks(history: DisasterHistory, rng: Random) -> bool:
    """Let clients work while some clocks are wrong, and check the cluster after the correction."""
    cluster = history.cluster
    client = history.client
    if not cluster.serves:
        return False
    incident = ClockIncident(history)
    with incident.install():
        await incident.run_background_work()
        inbox = await client.get_mailbox(ACCOUNTS[0], "INBOX")
        rule = mailbox_pb2.Retention(expunge_after_ms=RETENTION_MS)
        request_id = request_ids.next()

        async def set_retention() -> None:
            # The etag makes a second execution fail.
            await client.update_mailbox(
                ACCOUNTS[0], inbox.id, retention=rule, etag=inbox.etag, request_id=request_id
            )

        await set_retention()
        await steps.expunge(history, rng)
        await incident.run_background_work()
        rewinds = count_rewinds(cluster.replica_for_account("").view)
        for _ in range(rng.choice((1, 1, 2))):
            _jump(history, incident, rng)
            await _work(history, incident, rng)
        history.clock.advance_ms(MINUTE_MS)
        incident.set_offsets({}, 0)
        history.log("all clocks are corrected")
        await incident.run_background_work()
        acknowledged = history.counts.acknowledged
        await steps.deliver_to_random_account(history, rng)
        if history.counts.acknowledged == acknowledged or incident.keeper.build_report().ahead_ms:
            raise GuaranteeViolation(ViolationKind.UNEXPECTED_ERROR, "the shard has not recovered")
        await set_retention()
    view = cluster.replica_for_account("").view
    history.counts.clocks["rewinds of a shard's clock"] += count_rewinds(view) - rewinds
    return True


def _jump(history: DisasterHistory, incident: ClockIncident, rng: Random) -> None:
    numbers = [each.number for each in history.cluster.members()]
    count = rng.choice((0, 1, len(numbers) // 2 + 1, len(numbers), len(numbers)))
    wrong = sorted(rng.sample(numbers, count))
    offset_ms = rng.choice((1, 1, -1)) * rng.choice(OFFSETS_MS)
    with_hosts = not wrong or rng.random() < 0.7
    incident.set_offsets(dict.fromkeys(wrong, offset_ms), offset_ms if with_hosts else 0)
    others = " and of the other hosts" if with_hosts else ""
    history.log(f"the clocks of nodes {wrong}{others} are off by {offset_ms / DAY_MS:+g} days")
    history.counts.clocks[f"clock jumps {'ahead' if offset_ms > 0 else 'back'}"] += 1


async def _work(history: DisasterHistory, incident: ClockIncident, rng: Random) -> None:
    for _ in range(rng.randint(1, 4)):
        history.clock.advance_ms(rng.randrange(1, 30 * MINUTE_MS))
        if rng.random() < 0.3:
            history.elect()
            incident.start_leader()
        await incident.run_background_work()
        try:
            await rng.choice((steps.deliver_to_random_account, steps.expunge))(history, rng)
        except (errors.RequestIdTooOldError, errors.BadFieldError) as error:
            if not error.message.startswith("request_id"):
                raise
            history.counts.clocks["writes rejected because of a wrong clock"] += 1
        await incident.run_background_work()
        if rng.random() < 0.3:
            await history.poll()


EVENTS: Final[Mapping[str, steps.StepFunction]] = {WRONG_CLOCK: run_with_wrong_clocks}
