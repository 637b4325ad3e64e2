"""The scrub reads few packs, reports each lost one once, and salvages what the bucket still has."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from cold_cluster import SHARD, run_cold_cluster
from mailraft.node.cold import pack
from mailraft.node.cold.pack import PackBody
from mailraft.node.cold.session import ColdStepError, LeaderSession
from mailraft.node.common.interfaces import META_GROUP
from mailraft.node.mailstore.cold import names, rows
from mailraft.node.repair import pack_check, pack_repair
from mailraft.node.repair.pack_check import LostPack, PackCheck
from mailraft.node.repair.pack_scrub import READ_EVERY_DAYS, PackScrub
from mailraft.objects.encryption import EncryptionKey, KeyRing, NewerEncryptionError
from mailraft.objects.s3 import BucketUnavailableError
from mailraft.wire import errors
from mailraft.wire.slots import SLOTS

DAY_MS = 24 * 3600 * 1000


class TwoPacks:
    """A shard with two packs of two bodies each, and with one local body."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.bodies = cluster.list_local_bodies()
        self.positions = list(self.bodies)
        self.context = replace(cluster.node.cold.context, pace=AsyncMock())
        self.replicas = {SHARD: cluster.replica}
        self.scrub = PackScrub(self.context, self.replicas)
        self.ids = []
        self.names = []

    async def move(self, positions):
        await self.cluster.shard.move_now(positions)
        view = self.cluster.replica.view
        self.ids.append(rows.read_body(view, *positions[0]).pack)
        self.names.append(rows.read_pack(view, self.ids[-1]).name)

    def open_session(self, **changes):
        return LeaderSession(replace(self.context, **changes), self.cluster.replica)

    def list_copies(self, *numbers):
        positions = [self.positions[each] for each in numbers]
        return [PackBody(*each, self.bodies[each]) for each in positions]

    def add_unknown_pack(self, number, *copies):
        """Store a pack of which the state knows nothing, as a lost history leaves it."""
        directory, _, _ = self.names[0].rpartition("/")
        name = f"{directory}/{'f' * 31}{number}"
        self.cluster.objects[name] = pack.build_pack(self.cluster.keys, name, copies).data
        return name

    def release(self, name):
        """Store the marker with which a lost history has given up a pack."""
        self.cluster.objects[names.release_name(name, SLOTS)] = b""

    def damage(self, number):
        """Overwrite a pack, so that only a read reveals the damage."""
        objects = self.cluster.objects
        objects[self.names[number]] = bytes(len(objects[self.names[number]]))

    def take_reads(self, verb="get_range"):
        """Return the packs that were read since the last call."""
        requests = [each.split() for each in self.cluster.requests]
        self.cluster.requests.clear()
        return [each[1] for each in requests if each[0] == verb and names.parse_pack_name(each[1])]

    async def check(self, **changes):
        """Check the shard without reading a pack that looks intact, and return the lost packs."""
        check = PackCheck(self.open_session(**changes), lambda _: False)
        return [each async for each in check.iter_lost()]


@pytest.fixture
async def shard(tmp_path):
    """Yield the shard of a single node."""
    async with run_cold_cluster(tmp_path) as cluster:
        await cluster.add_mail(5)
        shard = TwoPacks(cluster)
        await shard.move(shard.positions[:2])
        await shard.move(shard.positions[2:4])
        shard.take_reads()
        yield shard


async def test_an_intact_pack_is_read_on_one_day_of_the_month(shard):
    """Downloads cost money, so the other days only list it."""
    reads = []
    for day in range(READ_EVERY_DAYS, 2 * READ_EVERY_DAYS):
        context = replace(shard.context, stamp_ms=lambda day=day: day * DAY_MS)
        assert await PackScrub(context, shard.replicas).scrub(SHARD) == 0
        reads += shard.take_reads()
    assert sorted(reads) == sorted(shard.names)
    paced_bytes = sum(each.args[0] for each in shard.context.pace.await_args_list)
    assert paced_bytes == sum(len(each.stored) for each in shard.list_copies(0, 1, 2, 3))


@pytest.mark.parametrize("problem", ["missing", "damaged"])
async def test_a_listing_reveals_a_missing_or_truncated_pack(shard, problem):
    """Only that pack is read, and a pack without live bodies is not needed."""
    name = shard.names[0]
    if problem == "missing":
        del shard.cluster.objects[name]
    else:
        shard.cluster.objects[name] = shard.cluster.objects[name][:-1]
    check = PackCheck(shard.open_session(), lambda _: False)
    lost = LostPack(shard.ids[0], f"the pack {name} is {problem}", shard.positions[:2])
    assert [each async for each in check.iter_lost()] == [lost]
    assert (check.packs, check.read_packs, shard.take_reads()) == (2, 1, [name])
    counted = shard.context.metrics.packs.labels(problem)._value.get()
    assert counted == 1
    await pack_repair.restore_bodies(shard.open_session(), shard.list_copies(0))
    assert [each.bodies for each in await shard.check()] == [[shard.positions[1]]]
    await pack_repair.restore_bodies(shard.open_session(), shard.list_copies(1))
    check = PackCheck(shard.open_session(), lambda _: False)
    assert ([each async for each in check.iter_lost()], check.packs) == ([], 1)
    assert (await pack_check.read_pack(shard.open_session(), b"unknown")).found == {}


async def test_a_shard_without_cold_bodies_does_not_use_the_bucket(shard):
    """The bucket may have been removed after a recall."""
    await pack_repair.restore_bodies(shard.open_session(), shard.list_copies(0, 1, 2, 3))
    shard.take_reads()
    assert await shard.scrub.scrub(SHARD) == 0
    assert await pack_repair.salvage(shard.open_session(), []) == 0
    assert await shard.check(open_bucket=Mock(side_effect=BucketUnavailableError("gone"))) == []
    assert (shard.cluster.requests, shard.scrub.list_unchecked()) == ([], [])


async def test_a_released_pack_is_lost_without_a_read(shard):
    """Another shard may delete it at any time."""
    name = shard.names[0]
    shard.release(name)
    check = PackCheck(shard.open_session(), lambda _: True)
    problem = f"the pack {name} was released for deletion by a lost history"
    lost = LostPack(shard.ids[0], problem, shard.positions[:2])
    assert [each async for each in check.iter_lost()] == [lost]
    assert shard.take_reads() == [shard.names[1]]


async def test_long_scans_let_other_tasks_run(shard, monkeypatch):
    """A shard can have millions of packs and bodies, and the event loop also serves clients."""
    pause = AsyncMock()
    for module in (pack_check, pack_repair):
        monkeypatch.setattr(module, "_ROWS_PER_SLICE", 1)
        monkeypatch.setattr(module, "asyncio", SimpleNamespace(sleep=pause))
    assert await shard.check() == []
    assert pause.await_count == 2 * len(shard.ids)
    pause.reset_mock()
    shard.add_unknown_pack(1, *shard.list_copies(4))
    shard.damage(0)
    assert await pack_repair.salvage(shard.open_session(), shard.ids[:1]) == 0
    assert pause.await_count == 3, "the lost pack has two bodies, and the unknown one has one"


@pytest.mark.parametrize("is_released", [False, True])
async def test_a_check_decides_only_on_a_current_state(shard, monkeypatch, is_released):
    """Another leader may have emptied a pack and given it up during the check."""
    if is_released:
        shard.release(shard.names[0])
    else:
        del shard.cluster.objects[shard.names[0]]
    read = shard.cluster.replica.read
    deadlines = []

    async def catch_up(level, *, deadline_s):
        deadlines.append(deadline_s)
        if len(deadlines) == 2:
            await pack_repair.restore_bodies(shard.open_session(), shard.list_copies(0, 1))
        return await read(level, deadline_s=deadline_s)

    monkeypatch.setattr(shard.cluster.replica, "read", catch_up)
    now_s = shard.context.now_s()
    assert await shard.check(now_s=lambda: now_s) == []
    assert deadlines == [now_s + pack_check.COMMAND_DEADLINE_S] * 2


async def test_a_pack_without_its_key_is_lost(shard):
    """A listing suffices to notice that."""
    opened = replace(shard.context.open_bucket(), keys=KeyRing((EncryptionKey.generate(),)))
    lost = await shard.check(open_bucket=lambda: opened)
    assert sorted(each.bodies for each in lost) == [shard.positions[:2], shard.positions[2:4]]
    assert all("cold_key_file lacks the key" in each.problem for each in lost)


async def test_a_pack_of_a_newer_release_is_not_lost(shard, monkeypatch):
    """The check fails instead."""

    def fail(*_):
        raise NewerEncryptionError("its format is unknown")

    monkeypatch.setattr(pack_check.bulk, "read_bodies", fail)
    with pytest.raises(ColdStepError, match="cannot be decrypted"):
        await pack_check.read_pack(shard.open_session(), shard.ids[0])


async def test_a_lost_pack_is_reported_until_it_is_back_or_empty(shard):
    """It counts as an error once, and is read in every pass, although its size is right."""
    scrub = shard.scrub
    data = shard.cluster.objects.pop(shard.names[0])
    assert await scrub.scrub(SHARD) == 1
    shard.cluster.objects[shard.names[0]] = bytes(len(data))
    check = scrub.create_check(shard.open_session(), set())
    assert len([each async for each in scrub.iter_lost(check, SHARD)]) == 1
    assert await scrub.scrub(SHARD) == 0
    problem = f"the pack {shard.names[0]} is damaged; run `mailraft restore packs`"
    assert scrub.list_problems() == [problem]
    shard.cluster.objects[shard.names[0]] = data
    await scrub.scrub(SHARD)
    assert scrub.list_problems() == []
    del shard.cluster.objects[shard.names[1]]
    assert await scrub.scrub(SHARD) == 1
    await pack_repair.restore_bodies(shard.open_session(), shard.list_copies(2, 3))
    assert scrub.list_problems() == []


async def test_an_interrupted_check_keeps_what_it_has_found(shard):
    """The operator may cancel it after the first lost pack."""
    del shard.cluster.objects[shard.names[0]]
    found = shard.scrub.iter_lost(shard.scrub.create_check(shard.open_session(), set()), SHARD)
    await anext(found)
    await found.aclose()
    assert "is missing" in shard.scrub.find_problem(SHARD)


@pytest.mark.parametrize("role", ["follower", "witness", "stopped", "removed", "meta"])
async def test_only_the_leader_of_a_shard_checks_and_reports(shard, role):
    """A former leader forgets its findings, because it would never see their repair."""
    del shard.cluster.objects[shard.names[0]]
    await shard.scrub.scrub(SHARD)
    shard.take_reads()
    group = META_GROUP if role == "meta" else SHARD
    shard.replicas[group] = SimpleNamespace(
        leadership=SimpleNamespace(leading=role in ("witness", "meta")),
        is_witness=role == "witness",
        stopped=role == "stopped",
        view=shard.cluster.replica.view,
    )
    if role == "removed":
        shard.replicas.clear()
    assert bool(shard.scrub.find_problem(SHARD)) is (role not in ("stopped", "removed"))
    assert await shard.scrub.scrub(group) == 0
    assert (shard.cluster.requests, shard.scrub.list_unchecked()) == ([], [])
    assert bool(shard.scrub.find_problem(SHARD)) is (role in ("witness", "meta"))


@pytest.mark.parametrize("error", [BucketUnavailableError("an outage"), KeyError("a bug")])
async def test_a_failed_check_is_reported_until_one_succeeds(shard, error):
    """It does not stop the scrub of the local data."""

    def fail(_request):
        raise error

    shard.cluster.before_request = fail
    assert await shard.scrub.scrub(SHARD) == 0
    cause = "an outage" if isinstance(error, BucketUnavailableError) else "KeyError('a bug')"
    assert shard.scrub.list_unchecked() == [f"the packs of s1 were not checked: {cause}"]
    replica = shard.replicas.pop(SHARD)
    assert shard.scrub.list_unchecked() == []
    shard.replicas[SHARD] = replica
    shard.cluster.before_request = lambda _: None
    await shard.scrub.scrub(SHARD)
    assert shard.scrub.list_unchecked() == []


async def test_the_scrub_salvages_bodies_from_unknown_packs(shard):
    """It recalls only those of the lost pack, and stops reading when it has all of them."""
    del shard.cluster.objects[shard.names[0]]
    unreadable = shard.add_unknown_pack(1, *shard.list_copies(0))
    shard.cluster.objects[unreadable] = b"damaged"
    needed = [
        shard.add_unknown_pack(2, *shard.list_copies(0, 2, 4)),
        shard.add_unknown_pack(3, *shard.list_copies(1)),
    ]
    shard.release(needed[1])
    shard.add_unknown_pack(4, *shard.list_copies(1))
    assert await shard.scrub.scrub(SHARD) == 1
    assert shard.take_reads("get") == [unreadable, *needed]
    assert (shard.cluster.state.bodies, shard.scrub.list_problems()) == (2, [])
    shard.context.pace.assert_any_await(len(shard.cluster.objects[needed[0]]), 0)


async def test_a_salvage_counts_the_bodies_from_all_sources(shard):
    """It searches until no lost pack has a body left, but reads no sealed pack as a whole."""
    del shard.cluster.objects[shard.names[1]]
    unknown = [shard.add_unknown_pack(each, *shard.list_copies(each)) for each in (1, 2)]
    assert await pack_repair.salvage(shard.open_session(), shard.ids) == 3
    assert set(shard.take_reads("get")) - {shard.names[0]} == set(unknown)
    await shard.scrub.scrub(SHARD)
    shard.add_unknown_pack(3, *shard.list_copies(3))
    assert await shard.scrub.salvage(shard.open_session()) == 1


async def test_only_a_matching_copy_of_a_cold_body_is_recalled(shard, monkeypatch):
    """The others are rejected, or ignored if their body is local or was purged."""
    monkeypatch.setattr(pack_repair, "_ROWS_PER_SLICE", 2)
    first, second, third, local = shard.list_copies(0, 1, 2, 4)
    wrong = second._replace(stored=first.stored)
    copies = [first, wrong, local._replace(stored=b""), first._replace(ordinal=9), third]
    is_full = AsyncMock(return_value="a disk is full")
    session = shard.open_session(find_space_problem=is_full)
    assert await pack_repair.restore_bodies(session, [wrong]) == (0, [shard.positions[1]])
    with pytest.raises(ColdStepError, match="a disk is full"):
        await pack_repair.restore_bodies(session, copies)
    is_full.assert_awaited_once_with(SHARD, 2 * (len(first.stored) + len(third.stored)))
    assert await pack_repair.restore_bodies(shard.open_session(), copies) == (2, [wrong[:2]])


async def test_unknown_packs_are_dropped_only_if_every_cold_body_is_readable(shard):
    """One of them may have the only copy, so even a pack that looks intact is read."""
    data = shard.cluster.objects[shard.names[0]]
    shard.damage(0)
    assert await pack_repair.drop_unknown_packs(shard.open_session()) == 0
    name = shard.add_unknown_pack(1, *shard.list_copies(0))
    with pytest.raises(errors.DataLossError, match="no pack of shard 1 was deleted"):
        await pack_repair.drop_unknown_packs(shard.open_session())
    assert name in shard.cluster.objects
    shard.cluster.objects[shard.names[0]] = data
    await shard.cluster.run_steps()
    assert await pack_repair.drop_unknown_packs(shard.open_session()) == 1
    assert sorted(shard.cluster.list_pack_objects()) == sorted(shard.names)
