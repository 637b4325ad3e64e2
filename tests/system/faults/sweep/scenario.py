"""Runs one case of the damage sweep on a cluster, and judges its outcome."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from random import Random

from tests.system.faults.damage import SmallMemoryChild
from tests.system.faults.sweep import files
from tests.system.faults.sweep.cases import DamageKind, FileKind, NodeCondition, SweepCase, Topology
from tests.system.faults.sweep.cluster import POLL_INTERVAL_S, SupervisedCluster, wait_until
from tests.system.faults.sweep.files import DamageSite
from tests.system.faults.sweep.mail import SweepMail
from tests.system.faults.sweep.read_errors import ReadErrors

from mailraft.cluster.errors import ExitCode
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalOptions
from mailraft.cluster.ops.checks import NodeScrubResult
from mailraft.node.engine.files.scrub_files import SETTLED_S

SHARDS = 2
FAILOVER_S = 3.0
READ_ERROR_S = 2.5
MESSAGES_PER_FILE = 8
PREPARATIONS_MAX = 8
# A write-ahead log gets this many deliveries for each shard before it is damaged.
WAL_DELIVERIES = 5
# The following limits only prevent a hang.
HEALING_TIMEOUT_S = 75.0
DETECTION_TIMEOUT_S = 15.0
LOSS_TIMEOUT_S = 30.0
# `check repair` may use up this time while it waits for a shard that has no quorum.
REFUSAL_TIMEOUT_S = 5.0
_LOSS = re.compile(rb".*(lost writes|damaged|is missing).*")
_WITNESS_HINT = re.compile(r"--discard-witness-log s\d+")


class DamageableChild(SmallMemoryChild):
    """A node process whose reads can be made to fail."""

    def __init__(self, original: ChildProcess, config: Path, read_errors: ReadErrors) -> None:
        super().__init__(original.name, ("node", "--config", str(config)), original.log_path)
        self.settings = original.settings
        self._command = ("env", *read_errors.variables, *self._command)


class SweepCluster(SupervisedCluster):
    """A supervised cluster of three nodes, one of which may be a witness."""

    def __init__(self, directory: Path, library: Path, *, has_witness: bool) -> None:
        witnesses = int(has_witness)
        super().__init__(directory, LocalOptions(3 - witnesses, SHARDS, witnesses=witnesses))
        self._library = library
        self.read_errors: dict[int, ReadErrors] = {}

    @property
    def full_nodes(self) -> list[int]:
        return [each for each in self.nodes if each not in self.witnesses]

    def get_log_path(self, node: int) -> Path:
        return self._nodes[node].log_path

    def _make_node(self, node: int) -> ChildProcess:
        directory = self._get_node_directory(node)
        self.read_errors[node] = ReadErrors(self._library, directory / "read_errors")
        original = super()._make_node(node)
        return DamageableChild(original, directory / "node.toml", self.read_errors[node])


@dataclass(slots=True)
class CaseResult:
    case: SweepCase
    failure: str = ""
    took_s: float = 0.0
    exit_count: int = 0
    pauses_s: dict[int, float] = field(default_factory=dict)  # The longest pause of each shard.
    # A node never read the failing file, or no mail was left for a recovery to keep.
    is_inconclusive: bool = False
    # The cluster is healthy, but a file is unchanged. The next case would meet that damage too.
    leaves_damage: bool = False
    transcript: list[str] = field(default_factory=list)

    @property
    def has_long_pause(self) -> bool:
        return any(each > FAILOVER_S for each in self.pauses_s.values())


def measure_longest_pause_s(
    times_s: Sequence[float], outages: Collection[tuple[float, float]]
) -> float:
    """Return the longest interval between consecutive times, without its part in the outages."""
    pauses_s = []
    for start_s, end_s in pairwise(times_s):
        overlaps_s = (min(end_s, last_s) - max(start_s, first_s) for first_s, last_s in outages)
        pauses_s.append(end_s - start_s - sum(each for each in overlaps_s if each > 0))
    return max(pauses_s)


class DamageScenario:
    """The steps of one case. `run` raises AssertionError if the cluster breaks a guarantee."""

    def __init__(
        self, cluster: SweepCluster, mail: SweepMail, result: CaseResult, seed: int
    ) -> None:
        self._cluster = cluster
        self._mail = mail
        self._result = result
        self._case = result.case
        self._rng = Random(f"{seed} {self._case}")
        self._sites: list[DamageSite] = []
        self._surviving: set[int] = set()
        self._check_status: int | None = None
        self._has_found_damage: set[str] = set()
        candidates = cluster.full_nodes if self._case.spares_witness else cluster.nodes
        nodes = self._rng.sample(candidates, len(candidates))
        self._victims = nodes[: self._case.damaged_nodes]
        # The node that is down is damaged only if all three are.
        self._absent = nodes[-1:] if self._case.topology is Topology.ONE_DOWN else []
        self._present = [each for each in self._victims if each not in self._absent]

    async def run(self) -> None:
        self._note("the case begins")
        await self._prepare_files()
        self._note("the files are prepared")
        if self._case.damage is DamageKind.DELETION and self._case.file is FileKind.BLOB:
            await self._require_readable_mail()  # RocksDB opens a blob file at its first read.
        earlier_repairs = await self._count_repairs()
        start_s = time.monotonic()
        earlier_exits = self._cluster.exit_count
        try:
            async with self._mail.running(Random(self._rng.random())):
                await self._inject_damage()
                if self._case.needs_operator:
                    await self._run_check_repair(REFUSAL_TIMEOUT_S)
                elif self._case.damage is DamageKind.LOST_BODIES:
                    await self._require_report_of_loss()
                else:
                    await self._require_healing()
                if self._case.damage in (DamageKind.BAD_SECTOR, DamageKind.DELETION):
                    await self._require_lasting_repair(earlier_repairs, earlier_exits)
        finally:
            for switch in self._cluster.read_errors.values():
                switch.end()
            self._result.exit_count = self._cluster.exit_count - earlier_exits
            self._record_pauses(start_s)
        if self._case.needs_operator:
            await self._require_forced_recovery()
            # This is judged last, so that the recovery is tested in any case.
            assert self._check_status != ExitCode.OK, "check repair exited with 0 without a quorum"
        else:
            await self._require_readable_mail()
        self._cluster.check_supervisors()
        assert not self._mail.wrong_reads, f"reads had wrong bytes: {self._mail.wrong_reads[:3]}"

    # ---- the damage ------------------------------------------------------------------------------

    async def _prepare_files(self) -> None:
        """Make sure that each node to be damaged has a suitable file."""
        for _ in range(PREPARATIONS_MAX):
            if self._choose_sites():
                return
            has_files = all(
                files.list_files(self._cluster.data_folder(each), self._case.file)
                for each in self._victims
            )
            if self._case.file.family and has_files:
                # The nodes have yet to write the parity of these tables.
                await self._cluster.checker.scrub(timeout_s=DETECTION_TIMEOUT_S)
                await wait_until(self._choose_sites, SETTLED_S / 2)
                continue
            await self._mail.deliver_to_each_shard(MESSAGES_PER_FILE)
            await self._cluster.restart(self._victims)
            await self._cluster.wait_until_healthy(time.monotonic() + HEALING_TIMEOUT_S)
        raise AssertionError("the sweep found no suitable file to damage")

    def _choose_sites(self) -> list[DamageSite]:
        directories = {each: self._cluster.data_folder(each) for each in self._victims}
        return files.choose_sites(self._case, directories, self._mail.messages, self._rng)

    async def _inject_damage(self) -> None:
        """Damage the files, and return when all nodes have been started again."""
        cluster = self._cluster
        case = self._case
        is_killed = case.condition is NodeCondition.KILLED
        stopped = [] if case.condition is NodeCondition.RUNNING else self._present
        if case.file is FileKind.WAL:
            await self._require_deliveries(WAL_DELIVERIES)
        if self._absent:
            await cluster.hold_down(self._absent, kill=is_killed or case.file is FileKind.WAL)
            await self._require_deliveries()
        await cluster.hold_down(stopped, kill=is_killed)
        # A compaction may just have replaced the files that were suitable before.
        await wait_until(self._damage_files, DETECTION_TIMEOUT_S)
        assert self._sites, "the sweep found no suitable file to damage"
        self._note(f"damaged {' '.join(map(str, self._sites))}; down: {self._absent}")
        cluster.release(stopped)
        if case.damage is DamageKind.READ_ERROR:
            await self._pass_through_read_errors()
        elif self._absent:
            await self._scrub_without_absent_node()
        cluster.release(self._absent)
        await wait_until(lambda: not cluster.is_starting, DETECTION_TIMEOUT_S)
        self._note("all nodes have been started")

    def _damage_files(self) -> bool:
        self._sites = self._choose_sites()
        self._mail.damaged_numbers = {number for each in self._sites for number in each.messages}
        if self._case.needs_operator:
            # A witness does not count, because its files also have entries that it has dropped.
            for node in self._cluster.full_nodes:
                directory = self._cluster.data_folder(node)
                self._surviving |= files.find_intact_messages(directory, self._sites)
        if self._case.damage is DamageKind.BAD_SECTOR:
            [node] = self._victims
            offsets = {each.path: each.offset for each in self._sites}
            self._cluster.read_errors[node].break_sectors(offsets)
            return bool(self._sites)
        for site in self._sites:
            if self._case.damage is DamageKind.BEYOND_PARITY:
                site.delete_parity()
            if self._case.damage is DamageKind.READ_ERROR:
                self._cluster.read_errors[site.node].begin(site.path)
            elif self._case.damage is DamageKind.DELETION:
                site.path.unlink(missing_ok=True)
            elif self._case.damage is DamageKind.TRUNCATION:
                site.truncate()
            elif self._case.damage is DamageKind.LOST_BODIES:
                site.overwrite()
            else:
                site.flip(self._rng.randrange(8))
        return bool(self._sites)

    async def _pass_through_read_errors(self) -> None:
        """Let each node run into its read errors, and end them a few seconds later."""
        switches = [self._cluster.read_errors[each.node] for each in self._sites]

        def is_every_file_read() -> bool:
            return all(
                switch.count_failed_reads() or not site.path.exists()
                for switch, site in zip(switches, self._sites, strict=True)
            )

        # Only the scrub reads a file that a node writes or has cached.
        deadline_s = time.monotonic() + DETECTION_TIMEOUT_S
        while not is_every_file_read() and time.monotonic() < deadline_s:
            await self._cluster.checker.scrub(timeout_s=0)
            await wait_until(is_every_file_read, 1.0)
        await asyncio.sleep(READ_ERROR_S)
        for switch in switches:
            switch.end()
        counts = [each.count_failed_reads() for each in switches]
        self._result.is_inconclusive = not all(counts)
        self._note(f"the read errors have ended; failed reads: {counts}")

    async def _scrub_without_absent_node(self) -> None:
        """Let the nodes find their damage, and show whether they serve without the absent one."""
        cluster = self._cluster
        await wait_until(lambda: not cluster.is_starting, DETECTION_TIMEOUT_S)
        names = {f"n{each}" for each in self._present}
        before = {each.node: each for each in await cluster.checker.fetch_scrub_states()}
        await cluster.checker.scrub(timeout_s=0)
        with suppress(TimeoutError):
            async with asyncio.timeout(DETECTION_TIMEOUT_S):
                while names:
                    await asyncio.sleep(2 * POLL_INTERVAL_S)
                    states = await cluster.checker.fetch_scrub_states()
                    names -= {e.node for e in states if _has_scrubbed(before[e.node], e)}
        start_s = time.monotonic()
        # A pause that would last as long as the absence is made long enough to be reported.
        await wait_until(lambda: self._mail.has_delivered_since(start_s, 2), FAILOVER_S + 1)

    # ---- the guarantees --------------------------------------------------------------------------

    async def _require_healing(self) -> None:
        deadline_s = time.monotonic() + HEALING_TIMEOUT_S
        await self._scrub(deadline_s)
        # The scrub passes over a file that has just changed, unless it already knows its hash.
        # A daily scrub would meet the file later.
        if wait_s := max(map(self._measure_settling_s, self._list_unnoticed_sites()), default=0):
            await asyncio.sleep(wait_s)
            await self._scrub(deadline_s)
        await self._cluster.wait_until_healthy(deadline_s)
        self._note("the cluster is healthy")
        await self._require_deliveries()
        audits = await self._cluster.checker.audit()
        incomplete = [str(each) for each in audits if each.missing or each.error]
        # A read would not show this, because another replica can supply the body.
        assert not incomplete, f"replicas lack bodies: {incomplete}"
        # A replaced body stays in its blob file until that file is garbage collected.
        if self._case.file is not FileKind.BLOB:
            self._result.leaves_damage = bool(self._list_damaged_sites())

    async def _require_lasting_repair(self, earlier_repairs: int, earlier_exits: int) -> None:
        """Require that the node has repaired the file itself, and has counted that."""
        case = self._case
        cluster = self._cluster
        [node] = self._victims
        remaining = [str(each) for each in self._list_damaged_sites()]
        assert not remaining, f"sectors are still unreadable: {remaining}"
        is_counted = await self._count_repairs() > earlier_repairs
        if not case.file.is_optional and not is_counted:
            # A compaction may have replaced the file before the node could meet the damage.
            assert not self._sites[0].path.exists(), "no repair was counted"
            self._result.is_inconclusive = True
        if case.damage is DamageKind.BAD_SECTOR:
            self._result.is_inconclusive |= not cluster.read_errors[node].count_failed_reads()
        else:
            # Only the next start shows whether the node has relied on a deleted file.
            await cluster.hold_down([node], kill=True)
            log_path = cluster.get_log_path(node)
            offset = log_path.stat().st_size
            cluster.release([node])
            await cluster.wait_until_healthy(time.monotonic() + HEALING_TIMEOUT_S)
            await self._require_readable_mail()
            loss = _LOSS.search(log_path.read_bytes()[offset:])
            assert loss is None, f"the restart has revealed damage: {loss[0].decode()}"
        needs_restart = case.damage is DamageKind.DELETION and case.file is FileKind.MANIFEST
        exit_count = cluster.exit_count - earlier_exits
        assert exit_count == int(needs_restart), f"the node has exited {exit_count} times"

    async def _count_repairs(self) -> int:
        states = await self._cluster.checker.fetch_scrub_states()
        names = {f"n{each}" for each in self._victims}
        return sum(each.scrub.disk_repairs for each in states if each.node in names and each.scrub)

    async def _scrub(self, deadline_s: float) -> None:
        """Do what `check repair` does, but give up as soon as a node has exited for good."""
        timeout_s = deadline_s - time.monotonic()
        scrub = asyncio.create_task(self._cluster.checker.scrub(timeout_s=timeout_s))
        try:
            while not scrub.done():
                self._cluster.check_supervisors()
                await asyncio.wait([scrub], timeout=POLL_INTERVAL_S)
        finally:
            scrub.cancel()
        results = scrub.result()
        self._has_found_damage |= {each.node for each in results if each.found}
        summary = "; ".join(f"{each.node} {each.state}, {each.found} found" for each in results)
        self._note(f"check repair: {summary}")
        assert all(each.done for each in results), f"check repair did not finish: {summary}"

    def _list_damaged_sites(self) -> list[DamageSite]:
        if self._case.damage in (DamageKind.READ_ERROR, DamageKind.DELETION):
            return []
        if self._case.damage is DamageKind.BAD_SECTOR:
            if self._case.file in (FileKind.SEARCH_INDEX, FileKind.OTHERS):
                return []  # The scrub does not read these files.
            switches = self._cluster.read_errors
            return [each for each in self._sites if switches[each.node].has_bad_sector(each.path)]
        return [each for each in self._sites if each.is_still_damaged()]

    def _list_unnoticed_sites(self) -> list[DamageSite]:
        sites = self._list_damaged_sites()
        return [each for each in sites if f"n{each.node}" not in self._has_found_damage]

    def _measure_settling_s(self, site: DamageSite) -> float:
        with suppress(FileNotFoundError):
            return max(POLL_INTERVAL_S, site.path.stat().st_ctime + SETTLED_S - time.time())
        return 0.0

    async def _require_report_of_loss(self) -> None:
        await self._require_deliveries()
        output = await self._run_check_repair(LOSS_TIMEOUT_S)
        status = self._check_status
        assert status == ExitCode.FAILED, f"check repair exited with {status} despite lost bodies"
        messages = self._mail.messages
        lost = {messages[each].id for each in self._mail.damaged_numbers}
        named = set(re.findall(r"\w+", output)) & {each.id for each in messages.values()}
        assert named == lost, f"check repair names {sorted(named)} instead of {sorted(lost)}"

    async def _run_check_repair(self, timeout_s: float) -> str:
        self._check_status, output = await self._cluster.run_check_repair(timeout_s)
        self._note(f"check repair exited with {self._check_status}: {output}")
        return output

    async def _require_forced_recovery(self) -> None:
        status, output = await self._cluster.run_unsafe_recover()
        self._note(f"unsafe recover exited with {status}: {output}")
        # If both full replicas have lost entries, the log of the witness begins after a gap.
        discarded: list[str] = []
        while status != ExitCode.OK and (hint := _WITNESS_HINT.search(output)):
            assert self._cluster.witnesses, output
            assert hint[0] not in discarded, output
            discarded.append(hint[0])
            status, output = await self._cluster.run_unsafe_recover(*" ".join(discarded).split())
            self._note(f"unsafe recover {hint[0]} exited with {status}: {output}")
        assert status == ExitCode.OK, f"unsafe recover exited with {status}: {output[-300:]}"
        required = self._surviving & self._mail.messages.keys()
        self._result.is_inconclusive = not required
        self._note(f"some replica had {len(required)} of {len(self._mail.messages)} messages")
        deadline_s = time.monotonic() + DETECTION_TIMEOUT_S
        while failures := await self._mail.find_unreadable(required, None):
            assert time.monotonic() < deadline_s, f"the recovery has lost mail: {failures[:3]}"
            await asyncio.sleep(1.0)

    async def _require_readable_mail(self) -> None:
        numbers = set(self._mail.messages)
        if self._case.damage is DamageKind.LOST_BODIES:
            numbers -= set(self._mail.damaged_numbers)
        # A repair may have given the replicas new IDs.
        self._cluster.map = await self._cluster.operator.newest_map()
        failures = await self._mail.find_unreadable(numbers, self._cluster.map)
        assert not failures, f"acknowledged mail cannot be read: {failures[:3]}"
        missing = self._mail.missing_reads
        assert not missing, f"linearizable reads did not find acknowledged mail: {missing[:3]}"
        self._note(f"every full replica has served {len(numbers)} messages")

    async def _require_deliveries(self, count: int = 1) -> None:
        start_s = time.monotonic()
        has_delivered = await wait_until(
            lambda: self._mail.has_delivered_since(start_s, count), HEALING_TIMEOUT_S
        )
        assert has_delivered, "a shard accepts no mail"

    # ---- the record ------------------------------------------------------------------------------

    def _record_pauses(self, start_s: float) -> None:
        for shard in self._mail.accounts:
            times_s = [each for each in self._mail.acknowledged_s[shard] if each > start_s]
            self._result.pauses_s[shard] = measure_longest_pause_s(
                [start_s, *times_s, time.monotonic()], self._cluster.outages
            )

    def _note(self, text: str) -> None:
        now = datetime.now(UTC).time().isoformat("milliseconds")
        self._result.transcript.append(f"{now} {text}")


def _has_scrubbed(before: NodeScrubResult, now: NodeScrubResult) -> bool:
    """Return whether a node has finished a pass, has found damage or has exited."""
    if before.scrub is None or now.scrub is None:
        return True
    return now.damaged or now.scrub.passes > before.scrub.passes
