"""A step in which wall clocks are wrong by hours or years, and are then corrected.

The checks use the true time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from random import Random
from typing import Final

from tests.sim.disasters import client_steps
from tests.sim.disasters.clock import DAY_MS, MINUTE_MS
from tests.sim.disasters.history import DisasterHistory, StepFunction
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind

from mailraft.client import Consistency
from mailraft.client.ids import request_ids
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.queries.changes_shard import count_rewinds
from mailraft.v1 import mailbox_pb2
from mailraft.wire import errors

WRONG_CLOCK: Final = "wrong clock"
OFFSETS_MS: Final = (180 * MINUTE_MS, 2 * DAY_MS, 90 * DAY_MS, 365 * DAY_MS, 3650 * DAY_MS)
# No history lasts this long, so the model reports every message that the rule expunges.
RETENTION_MS: Final = 60 * DAY_MS
# Within this time, all nodes have compared their clocks and have run their periodic tasks.
REACTION_S: Final = 1.3


class ClockIncident:
    """Follows the messages that must remain recoverable while the clocks are wrong."""

    def __init__(self, history: DisasterHistory) -> None:
        self._history = history
        self._expunged_ms: dict[tuple[str, str], int] = {}

    async def run_background_work(self) -> None:
        """Let the nodes react to their clocks, and check what they have purged."""
        await asyncio.sleep(REACTION_S)
        # The leadership circulates if no full replica has a clock that the others accept.
        with suppress(errors.UnavailableError, errors.TimedOutError):
            await self._check_undelete_window()

    async def _check_undelete_window(self) -> None:
        history = self._history
        true_ms = history.clock.true_ms
        is_wrong = bool(history.clock.node_errors_ms)
        recoverable = set()
        for account in history.list_user_accounts():
            async for each in history.client.list_expunged_messages(
                account, consistency=Consistency.LINEARIZABLE
            ):
                key = account, each.message.id
                recoverable.add(key)
                self._expunged_ms.setdefault(key, true_ms if is_wrong else each.expunged_time_ms)
        cutoff_ms = history.clock.true_ms - rules.UNDELETE_WINDOW_DEFAULT_MS
        promised = {key for key, time_ms in self._expunged_ms.items() if time_ms > cutoff_ms}
        if missing := sorted(promised - recoverable):
            raise GuaranteeViolation(ViolationKind.PURGED_EARLY, str(missing), len(missing))


async def run_with_wrong_clocks(history: DisasterHistory, rng: Random) -> bool:
    """Let clients work while some clocks are wrong, and check the cluster after the correction."""
    cluster = history.cluster
    client = history.client
    if not await cluster.settle():
        return False
    incident = ClockIncident(history)
    account = history.choose_account(rng)
    inbox = await client.get_mailbox(account, "INBOX", consistency=Consistency.LINEARIZABLE)
    rule = mailbox_pb2.Retention(expunge_after_ms=RETENTION_MS)
    request_id = request_ids.next()

    async def set_retention() -> None:
        # The etag makes a second execution fail.
        await client.update_mailbox(
            account, inbox.id, retention=rule, etag=inbox.etag, request_id=request_id
        )

    await set_retention()
    await client_steps.expunge(history, rng)
    await incident.run_background_work()
    await cluster.settle()
    rewinds = count_rewinds(cluster.leader.replica.view)
    for _ in range(rng.choice((1, 1, 2))):
        _jump(history, rng)
        await _work(history, incident, rng)
    history.clock.skip_ms(MINUTE_MS)
    history.clock.node_errors_ms = {}
    history.clock.operator_error_ms = 0
    history.log("all clocks are corrected")
    await incident.run_background_work()
    await cluster.wait_until(lambda: _are_clocks_right(history), "the rewind of the shard's clock")
    if not await client_steps.deliver_to_random_account(history, rng):
        raise GuaranteeViolation(
            ViolationKind.STUCK, "the shard takes no mail after the correction"
        )
    await set_retention()
    await cluster.settle()
    rewinds = count_rewinds(cluster.leader.replica.view) - rewinds
    history.counts.details["rewinds of a shard's clock"] += rewinds
    return True


def _are_clocks_right(history: DisasterHistory) -> bool:
    cluster = history.cluster
    return cluster.is_settled and not cluster.leader.server.shard_clocks.build_report().ahead_ms


def _jump(history: DisasterHistory, rng: Random) -> None:
    numbers = [each.number for each in history.cluster.members()]
    count = rng.choice((0, 1, len(numbers) // 2 + 1, len(numbers), len(numbers)))
    wrong = sorted(rng.sample(numbers, count))
    offset_ms = rng.choice((1, 1, -1)) * rng.choice(OFFSETS_MS)
    with_hosts = not wrong or rng.random() < 0.7
    history.clock.node_errors_ms = dict.fromkeys(wrong, offset_ms)
    history.clock.operator_error_ms = offset_ms if with_hosts else 0
    others = " and of the other hosts" if with_hosts else ""
    history.log(f"the clocks of nodes {wrong}{others} are off by {offset_ms / DAY_MS:+g} days")
    history.counts.details[f"clock jumps {'ahead' if offset_ms > 0 else 'back'}"] += 1


async def _work(history: DisasterHistory, incident: ClockIncident, rng: Random) -> None:
    for _ in range(rng.randint(1, 3)):
        history.clock.skip_ms(rng.randrange(1, 30 * MINUTE_MS))
        if rng.random() < 0.3 and (leader := history.cluster.leader) is not None:
            history.log(f"n{leader.number}, the leader, is restarted")
            leader.crash()
            await leader.start()
        await incident.run_background_work()
        try:
            step = rng.choice((client_steps.deliver_to_random_account, client_steps.expunge))
            await step(history, rng)
        except (errors.RequestIdTooOldError, errors.BadFieldError) as error:
            if not error.message.startswith("request_id"):
                raise
            history.counts.details["writes rejected because of a wrong clock"] += 1
        if rng.random() < 0.3:
            await history.backups.poll()
    await incident.run_background_work()


EVENTS: Final[Mapping[str, StepFunction]] = {WRONG_CLOCK: run_with_wrong_clocks}
