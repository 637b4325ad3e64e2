"""Random Raft histories with mail and a faulty bucket: `make sim BUCKET=1`."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Any, cast

from tests.sim.cold.direct_client import DirectClient
from tests.sim.cold.monitor import check_local_bodies, list_blobs
from tests.sim.cold.raft_world import CALL_WAIT_S, ColdWorld, NodeProcess
from tests.sim.cold.storage import GROUP, use_small_commands
from tests.sim.disasters.account_model import LiveShard, MessageFactory
from tests.sim.faults import FaultInjector
from tests.sim.histories import CALM_S, HEAL_TIME_S, HistoryPlan, are_replicas_equal, end_faults
from tests.sim.watch import PropertyError
from tests.sim.witnesses import WitnessOperator

from mailraft.node.consensus.messages import ReleaseLog
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.engine import keys
from mailraft.node.mailstore.cold import rows
from mailraft.node.mailstore.rules import LATEST_MS
from mailraft.v1 import common_pb2
from mailraft.wire import errors

ACCOUNT = "alice"
WRITE_PAUSE_S, READ_PAUSE_S, STEP_PAUSE_S = (0.05, 0.4), (0.05, 0.4), 0.1
SETTLE_S = 40.0
RETRYABLE = errors.UnavailableError, errors.ColdStorageUnavailableError


class ColdRaftHistory:
    """One history. Each node runs a writer, a reader and the product's background tasks."""

    def __init__(self, plan: HistoryPlan) -> None:
        self._plan, self._rng = plan, Random(f"mail {plan.seed}")
        self._factory = MessageFactory()
        self._acknowledged: dict[str, bytes] = {}  # The content of each message, by its ID.
        # Maps each message for which an expunge was sent to whether that was acknowledged.
        self._expunges: dict[str, bool] = {}
        self._verified = 0  # The number of replicas that have passed the final reads.
        self._has_account, self._is_serving = False, True
        self.world = ColdWorld(
            plan.seed,
            self._start_tasks,
            nodes=plan.nodes,
            spares=plan.spares,
            witnesses=plan.witnesses,
            network=plan.network,
            flush_s=plan.flush_s,
            clock_skew=plan.clock_skew,
            clock_rates=plan.clock_rates,
            apply_s=plan.apply_s,
            settings=RaftSettings(compaction=plan.compaction, apply_promptly_s=0.1),
        )
        self._bucket, self.counts = self.world.storage.bucket, self.world.storage.counts

    def run(self) -> Counter[str]:
        """Run the history and return its counts. Raises PropertyError or GuaranteeViolation."""
        world, plan = self.world, self._plan
        with world.wall_clock.patch_system_time(), use_small_commands():
            try:
                FaultInjector(world, list(plan.faults))
                operator = None
                if plan.witnesses:
                    operator = WitnessOperator(world, from_s=CALM_S, stop_s=plan.fault_time_s)
                world.after(CALM_S, self._disturb_cold_storage)
                world.run(plan.fault_time_s)
                self._is_serving = self._bucket.is_down = False
                self._bucket.fault_rate = 0.0
                end_faults(world, plan, operator)
                self._bucket.deliver_late_writes()
                self._check_final_state()
            finally:
                world.close()
        self.counts.update(elections=len(world.watch.leaders), histories=1)
        self.counts["snapshots"] += world.snapshots.installed
        return self.counts

    def _disturb_cold_storage(self) -> None:
        if not self._is_serving:
            return
        world, draw = self.world, self._rng.random()
        self._bucket.deliver_late_writes(0.3)
        self._bucket.is_down = draw < 0.06
        self.counts["outages"] += self._bucket.is_down
        if draw > 0.9:
            is_recalling = not world.cold_settings.recall
            world.cold_settings = replace(
                world.cold_settings, recall=is_recalling, after_ms=int(not is_recalling)
            )
        elif draw > 0.85:
            world.storage.rotate_key()
        if self._rng.random() < 0.5:
            self._release_log(self._rng.choice(sorted(world.nodes)))
        world.after(self._rng.uniform(0.1, 1.0), self._disturb_cold_storage)

    def _release_log(self, number: int) -> None:
        applied = self.world.nodes[number].disk.applied(GROUP)[0]
        self.world.deliver_event(number, ReleaseLog(GROUP, applied))

    # ---- the tasks of a node ---------------------------------------------------------------------

    def _start_tasks(self, process: NodeProcess) -> None:
        for task in (self._run_cold_storage, self._run_maintenance, self._write, self._read):
            process.loop.start(task(process))

    async def _run_cold_storage(self, process: NodeProcess) -> None:
        while True:
            process.is_in_step = True
            has_more = await process.shard.step()
            process.is_in_step = False
            await asyncio.sleep(0 if has_more else STEP_PAUSE_S)

    async def _run_maintenance(self, process: NodeProcess) -> None:
        while True:
            await asyncio.sleep(3 * STEP_PAUSE_S)
            if process.replica.leadership.leading:
                await process.housekeeper.run_round()

    async def _write(self, process: NodeProcess) -> None:
        client = None
        while self._is_serving:
            if process.replica.leadership.leading:
                client = client or DirectClient(cast("Any", process), wait_s=CALL_WAIT_S)
                with suppress(errors.UnavailableError):
                    await self._send_write(client)
            await asyncio.sleep(self._rng.uniform(*WRITE_PAUSE_S))

    async def _send_write(self, client: DirectClient) -> None:
        kept = self._list_kept()
        if not self._has_account:
            with suppress(errors.AccountExistsError):
                await client.create_account(ACCOUNT)
            self._has_account = True
        elif kept and self._rng.random() < 0.3:
            message_id = self._rng.choice(kept)
            self._expunges[message_id] = False
            await client.expunge_messages(ACCOUNT, [message_id])
            self._expunges[message_id] = True
        else:
            _, raw = self._factory.write(20)
            receipt = await client.deliver(raw, [ACCOUNT])
            self._acknowledged[receipt.recipients[0].message_id] = raw
            self.counts["acknowledged"] += 1

    def _list_kept(self) -> list[str]:
        return [each for each in self._acknowledged if each not in self._expunges]

    async def _read(self, process: NodeProcess) -> None:
        while self._is_serving:
            if self._acknowledged:
                # Only a recent change can reveal a stale read.
                recent = [*list(self._acknowledged)[-1:], *list(self._expunges)[-1:]]
                choices = self._rng.choice((recent, list(self._acknowledged)))
                with suppress(*RETRYABLE):
                    await self._fetch(process, self._rng.choice(choices), self._rng.random() < 0.7)
            await asyncio.sleep(self._rng.uniform(*READ_PAUSE_S))

    async def _fetch(self, process: NodeProcess, message_id: str, is_linearizable: bool) -> None:
        """Read a message and check the result. Raises one of the RETRYABLE errors."""
        was_expunged, faults = self._expunges.get(message_id), self._bucket.faults
        level = (
            common_pb2.CONSISTENCY_LINEARIZABLE if is_linearizable else common_pb2.CONSISTENCY_LOCAL
        )
        where = f"{message_id} on {process.node_name}"
        try:
            raw = await process.fetch(ACCOUNT, message_id, level)
        except errors.NotFoundError:
            if is_linearizable and message_id not in self._expunges:
                raise PropertyError(f"linearizable reads: {where} is missing") from None
        except errors.BlobCorruptError as error:
            if self._bucket.faults == faults:
                raise PropertyError(f"readable mail: {where}: {error}") from None
        else:
            if raw != self._acknowledged[message_id]:
                raise PropertyError(f"readable mail: {where} has the wrong content")
            if is_linearizable and was_expunged:
                raise PropertyError(f"linearizable reads: {where} is read after its expunge")
        self.counts["linearizable reads" if is_linearizable else "local reads"] += 1

    # ---- final checks ----------------------------------------------------------------------------

    def _check_final_state(self) -> None:
        world = self.world
        for _ in range(int(SETTLE_S)):
            world.run(1.0)
            if not (unfinished := self._find_unfinished_work()):
                break
        else:
            raise PropertyError(f"convergence: {unfinished}")
        self.counts["recalls that emptied the bucket"] += world.cold_settings.recall
        world.run_until(lambda: are_replicas_equal(world), HEAL_TIME_S, "the replicas are equal")
        members = [world.processes[number] for number in world.members(GROUP)]
        full = [each for each in members if not each.replica.is_witness]
        for process in full:
            process.loop.start(self._read_everything(process))
        world.run_until(lambda: self._verified == len(full), HEAL_TIME_S, "all mail is read")
        for _ in range(int(HEAL_TIME_S / STEP_PAUSE_S)):
            if all(len(set(each.store.log_range(GROUP))) == 1 for each in full):
                break
            for process in full:
                self._release_log(process.number)
            world.run(STEP_PAUSE_S)
        for process in full:
            check_local_bodies(process.store, process.number)

    async def _read_everything(self, process: NodeProcess) -> None:
        await asyncio.gather(*(self._fetch_until_done(process, each) for each in self._list_kept()))
        self._verified += 1

    async def _fetch_until_done(self, process: NodeProcess, message_id: str) -> None:
        while True:
            with suppress(*RETRYABLE):
                return await self._fetch(process, message_id, is_linearizable=True)
            await asyncio.sleep(STEP_PAUSE_S)

    def _find_unfinished_work(self) -> str:
        world, leader = self.world, self.world.leader(GROUP)
        if leader is None or world.processes[leader].replica.is_witness:
            return "no full replica leads"
        process, cold = world.processes[leader], len(world.monitor.locations)
        shard = rows.read_shard(process.replica.view)
        account = self._factory.read_account(LiveShard(process.store, GROUP), ACCOUNT, bodies=False)
        messages = len(account.messages) if account is not None else 0
        if process.shard.problem:
            return process.shard.problem
        if (blobs := len(list_blobs(process.replica.view))) != messages:
            return f"{messages} messages have {blobs} bodies"
        if next(process.replica.view.scan(keys.free_body(0), keys.free_body(LATEST_MS)), None):
            return "an unreferenced body is not collected"
        if cold != (0 if world.cold_settings.recall else messages):
            return f"{cold} of {messages} bodies are cold"
        if shard is not None and shard.packs != len(world.monitor.needed):
            return f"the shard has {shard.packs} packs, but needs {len(world.monitor.needed)}"
        for name in self._bucket.recreated - world.monitor.needed:
            self._bucket.objects.pop(name, None)  # This is left to `unsafe drop-packs`.
        return world.monitor.find_leftover("")
