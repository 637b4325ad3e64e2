"""Tests what an operator sees when three real nodes have damaged bodies, and how they return."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from background import REPAIR_TASKS
from mailraft.cluster.backup.body_restorer import LostBodyRestorer
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.cli import app
from mailraft.cluster.control import damage
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.ops.nodes import NodePool
from mailraft.cluster.ops.operator import AdminClient
from mailraft.cluster.ops.recovery import CopiesNeededError, ForcedRecovery
from mailraft.internal.v1 import audit_service_pb2 as pb
from mailraft.internal.v1.repair_pb2 import ReplicaDamage
from mailraft.node.engine import keys
from mailraft.node.engine.errors import CorruptionError
from mailraft.node.repair import lost_messages
from mailraft.node.repair.body_audit import BodyAudit
from mailraft.node.repair.lost_messages import LostMessageSearch
from mailraft.wire import bodies, errors, tokens
from mailraft.wire.credentials import Insecure
from three_nodes import SHARD, ThreeNodes, run_three_nodes, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120), pytest.mark.running_tasks(*REPAIR_TASKS)]

ALL = (1, 2, 3)
LARGE = b"Subject: large\r\n\r\n" + random.Random(1).randbytes(1_300_000)  # It has three parts.
Position = tuple[int, int]


@pytest.fixture
async def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ThreeNodes]:
    """Yield three running nodes, and an account alice with three messages.

    They have no controller, so their status is assembled as if the meta group had no leader.
    """

    async def fail(_: AdminClient) -> None:
        raise errors.NoLeaderError("the meta group has no leader")

    monkeypatch.setattr(AdminClient, "status", fail)
    async with run_three_nodes(tmp_path, messages=3) as result:
        yield result


async def run(nodes: ThreeNodes, *arguments: str) -> Result:
    """Run a command against the first running node."""
    server = nodes.map.nodes[next(iter(nodes.running)) - 1].address
    line = [*arguments, "--server", server, "--insecure"]
    return await asyncio.to_thread(CliRunner().invoke, app, line)


def list_positions(nodes: ThreeNodes, number: int = 1) -> list[Position]:
    """Return the positions of the bodies that a node stores."""
    return [keys.body_position(key) for key, _ in nodes.store(number).bodies(SHARD)]


def flip_bit(nodes: ThreeNodes, numbers: Iterable[int], position: Position) -> None:
    """Corrupt a stored body on some nodes."""
    for number in numbers:
        store = nodes.store(number)
        stored = store.body(SHARD, *position)
        batch = store._backend.batch()
        key = keys.body(SHARD, store.generation(SHARD), *position)
        batch.put(keys.BODY, key, stored[:-1] + bytes([stored[-1] ^ 1]))
        store._backend.write(batch)


def is_healthy(nodes: ThreeNodes) -> bool:
    """Return whether no running node reports damage."""
    return not any(each._repairs.list_damage() for each in nodes.running.values())


async def append_large(nodes: ThreeNodes) -> list[Position]:
    """Append the large message for alice, and return the positions of its parts."""
    earlier = len(list_positions(nodes))
    async with nodes.client() as mail:
        await mail.append("alice", [LARGE])
    await nodes.settle()
    return list_positions(nodes)[earlier:]


async def list_ids(nodes: ThreeNodes, account: str = "alice") -> list[str]:
    """Return the IDs of the messages in an account's INBOX, oldest first."""
    async with nodes.client() as mail:
        ids = [each.id async for each in mail.iter_messages(account)]
    return sorted(ids, key=tokens.parse_message_id)


async def test_lost_mail_is_named_until_the_backup_service_restores_it(
    nodes: ThreeNodes, tmp_path: Path
) -> None:
    """The check, the alarms and the metrics report the loss, and all end with the repair."""
    first, second, _ = await append_large(nodes)
    ids = await list_ids(nodes)
    store = DirectoryStore(tmp_path / "store", create=True)
    async with BackupNodeClient(nodes.map, Insecure()) as client:
        await create(client, store)
        for position in (list_positions(nodes)[1], first, second):
            flip_bit(nodes, ALL, position)
        checked = await run(nodes, "check", "repair")
        print(checked.output)
        assert checked.exit_code == ExitCode.FAILED
        assert "  n2 has lost 3 message bodies of s1" in checked.stdout
        assert f"  alice: message {ids[1]}, in INBOX, received 20" in checked.stdout
        assert 'subject "large", 2 of 3 parts lost' in checked.stdout
        assert "  mailraft restore account alice --keep-new --store STORE" in checked.stdout
        for options in (["--dry-run"], ["--timeout", "0"]):
            shown = await run(nodes, "check", "repair", "-o", "json", *options)
            [lost] = json.loads(shown.stdout)["lost"]
            assert shown.exit_code == ExitCode.FAILED
            assert [each["subject"] for each in lost["references"]] == ["1", "large"]
        status = await run(nodes, "cluster", "status", "-o", "json")
        alarms = json.loads(status.stdout)["alarms"]
        assert status.exit_code == ExitCode.UNAVAILABLE
        assert [(each["alarm"], each["severity"], each["shards"]) for each in alarms] == [
            (f"damaged/{number}", "critical", [SHARD]) for number in ALL
        ]
        sample = nodes.registries[1].get_sample_value
        assert sample("mailraft_shard_lost_bodies", {"shard": "1"}) == 3
        assert sample("mailraft_shard_damaged", {"shard": "1", "state": "lost_bodies"}) == 1
        assert (await run(nodes, "check", "blobs")).exit_code == ExitCode.FAILED
        await LostBodyRestorer(client, store).step()
    await wait_until(lambda: is_healthy(nodes))
    for command in ("repair", "health", "blobs"):
        assert (await run(nodes, "check", command)).exit_code == ExitCode.OK, command
    async with nodes.client() as mail:
        assert await mail.fetch_body("alice", ids[3]) == LARGE


async def test_a_node_without_a_scrub_is_not_intact(nodes: ThreeNodes) -> None:
    """A dry run rests on the last complete pass, and a check with no time rests on none."""
    # A dry run only shows the state, so scripts expect it to succeed on a new cluster.
    for option, exit_code in (("--dry-run", ExitCode.OK), ("--timeout=0", ExitCode.UNAVAILABLE)):
        shown = await run(nodes, "check", "repair", option)
        assert shown.exit_code == exit_code
        assert shown.stdout.count(": not checked") == 3
    assert (await run(nodes, "check", "repair")).exit_code == ExitCode.OK
    shown = await run(nodes, "check", "repair", "--dry-run")
    assert (shown.exit_code, shown.stdout.count(": intact")) == (ExitCode.OK, 3)
    shown = await run(nodes, "check", "repair", "--timeout", "0")
    assert (shown.exit_code, shown.stdout.count(": intact")) == (ExitCode.UNAVAILABLE, 0)


async def test_the_status_names_damage_during_an_outage(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without any leader, the status still has the alarm of the node that responds."""
    waiting = [ReplicaDamage(group=SHARD, state=damage.WAITING)]
    monkeypatch.setattr(nodes.running[1]._repairs, "list_damage", lambda: waiting)
    shown = await run(nodes, "check", "health")
    assert shown.exit_code == ExitCode.FAILED
    assert "under_replicated=1" in shown.stdout
    await nodes.stop(2)
    await nodes.stop(3)
    await wait_until(lambda: not nodes.leader)
    shown = await run(nodes, "cluster", "status")
    assert "repair-waiting/1" in shown.stdout
    assert "n1 has damage in s1" in shown.stdout


async def test_copies_are_kept_while_a_repair_may_need_them(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only bodies that every node has already searched for allow `unsafe drop-copies`."""
    replica = ReplicaDamage(group=SHARD, state=damage.LOST_BODIES, missing_bodies=1, lost_bodies=1)
    monkeypatch.setattr(nodes.running[2]._repairs, "list_damage", lambda: [replica])
    async with NodePool(nodes.map, Insecure()) as pool:
        recovery = ForcedRecovery(pool)
        await recovery.check_copies_unneeded()
        replica.missing_bodies = 2
        for state in range(damage.UNREADABLE, damage.IRREPARABLE + 1):
            replica.state = state
            with pytest.raises(CopiesNeededError, match=r"n2 .* s1"):
                await recovery.check_copies_unneeded()
        await nodes.stop(2)
        with pytest.raises(CopiesNeededError, match=r"does not respond.*: n2$"):
            await recovery.check_copies_unneeded()


async def test_every_kind_of_reference_is_found(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The search finds shared, expunged and multi-part messages and uploads, in bounded steps."""
    monkeypatch.setattr(lost_messages, "STEP_ROWS", 1)
    _, middle, _ = await append_large(nodes)
    async with nodes.client() as mail:
        for account in ("bob", "carol"):
            await mail.create_account(account)
        await mail.deliver(b"Subject: shared\r\n\r\n", to=["alice", "bob"])
        [expunged] = await list_ids(nodes, "bob")
        await mail.expunge_messages("bob", [expunged])
        await mail.upload("carol", b"an attachment")
    await nodes.settle()
    *_, shared, upload = list_positions(nodes)
    numbers = [tokens.parse_message_id(each) for each in await list_ids(nodes)]
    lost = [middle, shared, upload, (1, 0)]
    steps = list(LostMessageSearch(nodes.store(1).view(SHARD).pin(bulk=True), lost).steps())
    assert all(len(each.references) <= 1 for each in steps)
    found = {
        (each.kind, each.account_id, each.message, each.parts, each.bodies[0].index)
        for step in steps
        for each in step.references
    }
    assert found == {
        (pb.LOST_REFERENCE_KIND_MESSAGE, "alice", numbers[3], 3, middle[0]),
        (pb.LOST_REFERENCE_KIND_MESSAGE, "alice", numbers[4], 1, shared[0]),
        (pb.LOST_REFERENCE_KIND_EXPUNGED, "bob", tokens.parse_message_id(expunged), 1, shared[0]),
        (pb.LOST_REFERENCE_KIND_UPLOAD, "carol", 0, 1, upload[0]),
        (pb.LOST_REFERENCE_KIND_UNREFERENCED, "", 0, 1, 1),
    }


async def test_a_first_part_must_complete_its_message(nodes: ThreeNodes) -> None:
    """A first part has no hash of its own, but one with the right sizes is still rejected."""
    first, second, _ = await append_large(nodes)
    original = nodes.store(1).body(SHARD, *first)
    other = bodies.encode(random.Random(2).randbytes(len(original) - bodies.HEADER_BYTES))
    assert len(other) == len(original)
    flip_bit(nodes, ALL, first)
    async with BackupNodeClient(nodes.map, Insecure()) as client:
        assert await client.replace_bodies(1, SHARD, {first: other, second: other}) == {first}
        assert not await client.replace_bodies(1, SHARD, {first: original})
    assert nodes.store(1).body(SHARD, *first) == original


async def test_the_audit_names_unreadable_bodies(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A wrong checksum is found, and a body that ends the scan does not hide the later ones."""
    first, second, third = list_positions(nodes)
    store = nodes.store(1)
    read = store.body_reader(SHARD)
    rows = list(store.bodies(SHARD))

    def fail_scan(_group: int) -> Iterable[tuple[bytes, bytes]]:
        yield rows[0]
        raise CorruptionError("a blob file is damaged")

    def fail_read(*position: int) -> bytes | None:
        if position == second:
            raise CorruptionError("a blob file is damaged")
        return read(*position)

    flip_bit(nodes, [1], third)
    with monkeypatch.context() as patch:
        patch.setattr(store, "bodies", fail_scan)
        patch.setattr(store, "body_reader", lambda _: fail_read)
        audit = BodyAudit(store, SHARD)
    list(audit.steps())
    report = audit.report
    assert [(each.index, each.ordinal) for each in report.unreadable] == [second, third]
    assert (report.complete, report.stored, report.missing_count) == (True, 3, 0)
    flip_bit(nodes, ALL, first)
    shown = await run(nodes, "check", "blobs")
    assert shown.exit_code == ExitCode.FAILED
    assert f"({first[0]}-{first[1]})" in shown.stdout
