"""No data from a socket or a disk is ever unpickled.

The tests put pickles that create a marker file on every port and into every file of a local
cluster. Its processes run under a guard that records any unpickling and exits.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest
import pytest_asyncio

import hostile_pickles as hostile
import hostile_ports
from guarded import CLI, ForkServer, GuardedChild, GuardedResult, Traps, command
from hostile_calls import MessageFiller, send, send_as_requests, send_in_fields
from hostile_files import (
    CorruptionCase,
    find_in_log,
    generate_data_cases,
    generate_text_cases,
    generate_value_cases,
    run,
)
from mailraft.client.ids import request_ids
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.local import ports
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.process import settings
from mailraft.internal.v1 import peer_service_pb2_grpc, raft_pb2
from mailraft.node.common.interfaces import Entry, EntryKind, replica_id
from mailraft.node.consensus.messages import entry_to_wire
from mailraft.router.core import ring
from mailraft.v1 import account_pb2, cluster_pb2
from mailraft.wire import feature_levels
from mailraft.wire.credentials import Credentials, open_channel, open_sync_channel
from mailraft.wire.metadata import ACCOUNT_KEY, EPOCH_KEY, encode_account
from unpickling_guard import UNPICKLED_STATUS

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("processes"), pytest.mark.timeout(180)]

SUPPORT = Path(hostile.__file__).parent
ROOT = SUPPORT.parents[1]

# ---- tests of the guard --------------------------------------------------------------------------

UNPICKLING_METHODS = {
    "pickle.loads": "pickle.loads(data)",
    "pickle.load": "pickle.load(io.BytesIO(data))",
    "pickle.Unpickler": "pickle.Unpickler(io.BytesIO(data)).load()",
    "an Unpickler subclass": "type('U', (pickle.Unpickler,), {})(io.BytesIO(data)).load()",
    "the Python implementation": "pickle._Unpickler(io.BytesIO(data)).load()",
    "the C implementation": "import _pickle; _pickle.loads(data)",
    "a reference taken before arming": "before(data)",
    "multiprocessing": "from multiprocessing.reduction import ForkingPickler as F; F.loads(data)",
    "pysyncobj": "import pysyncobj.pickle; pysyncobj.pickle.loads(data)",
    "rocksdict": "import rocksdict; d = rocksdict.Rdict(records + '/db'); d['k'] = [1]; d['k']",
}


def unpickle(tmp_path: Path, method: str, payload: bytes) -> tuple[int, Traps]:
    """Unpickle in a guarded subprocess and return its exit status and the guard's records."""
    traps = Traps.create_in(tmp_path)
    code = f"""
import io, pickle, sys
from pathlib import Path
before, data, records = pickle.loads, {payload!r}, {str(traps.records)!r}
sys.path.insert(0, {str(SUPPORT)!r})
import unpickling_guard
unpickling_guard.arm(Path(records))
{method}
"""
    return subprocess.run([sys.executable, "-c", code], check=False, timeout=30).returncode, traps


@pytest.mark.parametrize("way", UNPICKLING_METHODS)
def test_the_guard_sees_every_way_to_unpickle(tmp_path: Path, way: str) -> None:
    """The guard records any unpickling and ends the process before the pickle takes effect."""
    status, traps = unpickle(
        tmp_path, UNPICKLING_METHODS[way], hostile.build_binary_pickle(tmp_path / "marker")
    )
    assert status == UNPICKLED_STATUS
    assert "Traceback" not in traps.report_unpickling()
    assert "<string>" in traps.report_unpickling(), "the record must name the caller"
    assert not traps.marker.exists()


def test_guard_allows_pickling(tmp_path: Path) -> None:
    """The guard does not react to pickling or to bytes that are never unpickled."""
    status, traps = unpickle(tmp_path, "pickle.dumps(data)", b"")
    assert status == 0
    assert traps.report_unpickling() == ""


def test_the_pickles_are_hostile(tmp_path: Path) -> None:
    """Without the guard, the pickles create the marker file, so its absence is meaningful."""
    for number, form in enumerate((hostile.build_text_pickle, hostile.build_binary_pickle)):
        marker = tmp_path / f"marker-{number}"
        payload = form(marker)
        data = payload.encode() if isinstance(payload, str) else payload
        code = f"import pickle; pickle.loads({data!r})"
        subprocess.run([sys.executable, "-c", code], check=True, timeout=30)
        assert marker.exists()


# ---- ports ---------------------------------------------------------------------------------------

NODES, SHARDS = 2, 2
ACCOUNT = "alice"


@dataclass(frozen=True, slots=True)
class GuardedCluster:
    """A cluster in which every process runs under the unpickling guard."""

    cluster: LocalCluster
    traps: Traps
    pickles: Sequence[bytes]

    @property
    def children(self) -> list[GuardedChild]:
        return [child for child in self.cluster.children() if isinstance(child, GuardedChild)]

    @property
    def addresses(self) -> list[str]:
        """The addresses of all gRPC listeners."""
        return [self.cluster.router_address, *(node.address for node in self.cluster.map.nodes)]

    def check(self) -> None:
        """Assert that nothing was unpickled and that every process is guarded and still running."""
        assert self.traps.report_unpickling() == ""
        assert len(self.children) == NODES + 1
        for child in self.children:
            child.check_running()
            assert self.traps.is_armed(child.pid)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def guarded(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[GuardedCluster]:
    """Yield a ready cluster of guarded nodes and a guarded router, with TLS and metrics."""
    directory = tmp_path_factory.mktemp("trapped")
    traps = Traps.create_in(directory)
    cluster = LocalCluster(directory, LocalOptions(nodes=NODES, shards=SHARDS))
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("mailraft.cluster.local.cluster.ChildProcess", GuardedChild)
            await cluster.launch()
        await cluster.wait_ready()
        async with cluster.client() as client:
            await client.create_account(ACCOUNT)
        yield GuardedCluster(cluster, traps, hostile.build_all_pickles(traps.marker))
    finally:
        await cluster.stop()
    assert traps.report_unpickling() == "", "data was unpickled during shutdown"


@pytest.mark.asyncio(loop_scope="module")
async def test_raw_bytes_at_every_port(guarded: GuardedCluster) -> None:
    """Pickles sent to the gRPC and metrics ports are not unpickled.

    They are sent as the first bytes of a connection, inside an authenticated TLS session, as HTTP/2
    frames and as HTTP/1 requests.
    """
    certs = guarded.cluster.certs_folder
    assert certs is not None
    framed = [
        each for pickle in guarded.pickles[:2] for each in hostile_ports.wrap_in_http2(pickle)
    ]
    requests = [each for pickle in guarded.pickles for each in hostile_ports.wrap_in_http1(pickle)]
    async with asyncio.TaskGroup() as group:
        for address in guarded.addresses:
            group.create_task(hostile_ports.send_raw(address, guarded.pickles))
            for name in ("client", "node-1"):
                tls = hostile_ports.create_tls_context(certs, name)
                pieces = [*guarded.pickles, *framed]
                group.create_task(hostile_ports.send_raw(address, pieces, tls))
        for child in guarded.children:
            pieces = [*guarded.pickles, *requests]
            group.create_task(hostile_ports.send_raw(child.metrics_address, pieces))
    guarded.check()


@pytest.mark.asyncio(loop_scope="module")
async def test_requests_are_never_unpickled(guarded: GuardedCluster) -> None:
    """No gRPC method unpickles a request or any of its bytes or string fields.

    This also holds with a valid account and request ID. No handler crashes or logs the payload.
    """
    marker = guarded.traps.marker
    payload, text, token = (
        hostile.build_binary_pickle(marker),
        hostile.build_text_pickle(marker),
        hostile.build_token_pickle(marker),
    )
    known: dict[str, str | bytes] = {"account_id": ACCOUNT, "request_id": request_ids.next()}
    for address in guarded.addresses:
        async with open_channel(address, guarded.cluster.credentials("node-1")) as channel:
            # gRPC rejects unparsable requests with status codes of its own choice.
            assert await send_as_requests(channel, guarded.pickles)
            responses = await send_in_fields(channel, MessageFiller(payload, text))
            responses += await send_in_fields(channel, MessageFiller(payload, text, known))
            responses += await send_in_fields(channel, MessageFiller(payload, token, known))
        assert [response for response in responses if not response.is_expected] == []
    guarded.check()
    for child in guarded.children:
        lines = child.log_path.read_bytes().splitlines()
        # Only mailraft's JSON lines are checked, because the gRPC core logs input it cannot parse.
        assert [line for line in lines if line[:1] == b"{" and str(marker).encode() in line] == []


@pytest.mark.asyncio(loop_scope="module")
async def test_metadata(guarded: GuardedCluster) -> None:
    """Pickles in the values of mailraft, gRPC or unknown metadata keys are not unpickled."""
    text = encode_account(hostile.build_text_pickle(guarded.traps.marker))
    own: list[tuple[str, str | bytes]]
    own = [(key, text) for key in (ACCOUNT_KEY, EPOCH_KEY, "authorization", "grpc-encoding")]
    binary = ("grpc-status-details-bin", "grpc-trace-bin", "grpc-tags-bin", "hostile-bin")
    pairs = [*own, *((key, pickle) for key in binary for pickle in guarded.pickles)]
    request = account_pb2.GetAccountRequest(account_id=ACCOUNT).SerializeToString()
    path = "/mailraft.v1.AccountService/GetAccount"
    for address in guarded.addresses:
        async with open_channel(address, guarded.cluster.credentials("client")) as channel:
            for pair in pairs:
                assert (await send(channel, path, [request], [pair])).is_expected
    guarded.check()


@pytest.mark.asyncio(loop_scope="module")
async def test_message_that_is_a_pickle_round_trips(
    guarded: GuardedCluster, tmp_path: Path
) -> None:
    """A message that is a pickle is returned unchanged by the client and by the commands."""
    async with guarded.cluster.client() as client:
        for pickle in guarded.pickles:
            receipt = await client.deliver(pickle, to=[ACCOUNT])
            message = receipt.recipients[0].message_id
            assert await client.fetch_body(ACCOUNT, message) == pickle
    certs, address = str(guarded.cluster.certs_folder), guarded.cluster.router_address
    connection = ("--server", address, "--certs", certs)
    (tmp_path / "mail").write_bytes(guarded.pickles[1])
    deliver = ("mail", "deliver", str(tmp_path / "mail"), "--to", ACCOUNT, "-o", "json")
    (outcome,) = json.loads(await mailraft(guarded.traps, *deliver, *connection))
    fetch = ("mail", "fetch", ACCOUNT, outcome["message_id"])
    assert await mailraft(guarded.traps, *fetch, *connection) == guarded.pickles[1]
    guarded.check()


async def mailraft(traps: Traps, *arguments: str) -> bytes:
    """Run a `mailraft` command under the guard and return its standard output."""
    process = await asyncio.create_subprocess_exec(
        *command(traps.records, CLI, *arguments), stdout=asyncio.subprocess.PIPE
    )
    printed, _ = await process.communicate()
    assert process.returncode == 0
    return printed


# ---- peers ---------------------------------------------------------------------------------------

LONE, LEADER = 1, 2
TERM = 1_000
GROUPS = {1: EntryKind.NOOP, 2: EntryKind.COMMAND, 3: EntryKind.CONFIGURATION}
CAUGHT_UP_DEADLINE_S = 20.0


def configure_lone_node(directory: Path) -> Path:
    """Write and return the configuration file of one node in a cluster whose two peers never
    start.
    """
    nodes = [
        cluster_pb2.Node(id=number, name=f"n{number}", address=f"{ports.LOOPBACK}:{port}")
        for number, port in enumerate(ports.choose(3), 1)
    ]
    for node in nodes:
        node.weight_milli = ring.WEIGHT_SHARE_MILLI
    mapfile.save(directory / "map.json", mapfile.make(nodes, len(GROUPS), cluster_id="lone"))
    authority.ensure(directory / "certs", authority.names_of([1, 2, 3]))
    config = directory / "node.toml"
    values = {"map_file": Path("map.json"), "certs_folder": Path("certs"), "data_dir": Path("data")}
    settings.dump(config, {"node": LONE, **values})
    return config


def hostile_frames(pickles: Sequence[bytes]) -> Iterator[raft_pb2.ExchangeRequest]:
    """Yield the frames of a leader whose committed entries have pickles as payload and bodies."""
    hello = raft_pb2.Hello(
        feature_level=feature_levels.LEVEL,
        cluster_id="lone",
        from_node=LEADER,
        to_node=LONE,
        session=time.time_ns(),
    )
    yield raft_pb2.ExchangeRequest(hello=hello)
    for group, kind in GROUPS.items():
        entries = [
            entry_to_wire(Entry(index, TERM, kind, pickle, (pickle,)))
            for index, pickle in enumerate(pickles, 2)
        ]
        append = raft_pb2.AppendEntries(
            prev_log_index=1, prev_log_term=0, commit_index=len(pickles) + 1, entries=entries
        )
        envelope = raft_pb2.Envelope(
            group=group,
            from_replica=replica_id(LEADER, 1),
            to_replica=replica_id(LONE, 1),
            term=TERM,
            append_entries=append,
        )
        yield raft_pb2.ExchangeRequest(envelopes=[envelope])


def test_a_hostile_leader(tmp_path: Path) -> None:
    """Pickles in log entries from an authenticated leader are not unpickled.

    They reach the state machine, which stops its replica. The same holds after a restart, when the
    entries are read from disk.
    """
    traps, config = Traps.create_in(tmp_path), configure_lone_node(tmp_path)
    pickles = hostile.build_all_pickles(traps.marker)
    with ForkServer(traps) as starter:
        for source in ("peer", "disk"):
            node = starter.start("node", config, tmp_path / f"{source}.log")
            try:
                address = node.wait_until_serving()
                assert address, node.log
                if source == "peer":
                    lead(address, Credentials(tmp_path / "certs", "node-2"), pickles)
                    until_s = time.monotonic() + CAUGHT_UP_DEADLINE_S
                    while "shard 2 cannot apply entry 2" not in node.log:
                        assert traps.report_unpickling() == ""
                        assert time.monotonic() < until_s, node.log
                        time.sleep(0.05)
            finally:
                ended = node.stop()
            assert traps.report_unpickling() == ""
            assert traps.is_armed(ended.pid)
            assert ended.status == 0
            assert find_in_log(tmp_path / "data/db", pickles) == set(pickles)


def lead(address: str, credentials: Credentials, pickles: Sequence[bytes]) -> None:
    """Act as the leader of the node at `address` and replicate the pickles to it."""
    with open_sync_channel(address, credentials) as channel:
        stub = peer_service_pb2_grpc.PeerServiceStub(channel)
        stub.Exchange(hostile_frames(pickles), timeout=CAUGHT_UP_DEADLINE_S)


# ---- files ---------------------------------------------------------------------------------------


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of a one-node cluster that was stopped once and then killed.

    As a result, its SST files, blob files and write-ahead log all contain messages.
    """
    directory = tmp_path_factory.mktemp("home") / "cluster"
    for killed in (False, True):
        async with LocalCluster(directory, LocalOptions(nodes=1, shards=2)) as cluster:
            await cluster.wait_ready()
            async with cluster.client() as client:
                if not killed:
                    await client.create_account(ACCOUNT)
                for size_bytes in (10, 100, 1_000, 10_000):
                    await client.deliver(os.urandom(size_bytes), to=[ACCOUNT])
            if killed:
                cluster.kill(1)
    return directory


def run_all(
    cases: Iterable[CorruptionCase], home: Path, directory: Path, traps: Traps
) -> dict[str, str]:
    """Start a process for each case and return the problems found, keyed by case name."""
    problems: dict[str, str] = {}
    with ForkServer(traps) as starter:
        for number, case in enumerate(cases):
            ended, reads = run(case, home, directory / f"case-{number}", starter)
            problem = describe_problem(ended, reads, traps)
            if problem:
                problems[case.name] = problem
    return problems


def describe_problem(ended: GuardedResult, reads: Sequence[grpc.StatusCode], traps: Traps) -> str:
    """Describe how a process misbehaved, or return an empty string if it did not.

    A process must either serve reads without internal errors or exit with a clear last line.
    """
    if not traps.is_armed(ended.pid):
        return f"the process was not guarded: {ended.log}"
    if ended.served:
        bugs = {grpc.StatusCode.UNKNOWN, grpc.StatusCode.INTERNAL} & set(reads)
        return f"the process responded with {bugs}: {ended.log}" if bugs else ""
    last = (ended.log.splitlines() or [""])[-1]
    clear = last.startswith("error: ") and "Traceback" not in ended.log
    rejected = ended.status in (ExitCode.FAILED, ExitCode.USAGE)
    return "" if clear and rejected else f"the process exited with {ended.status}: {ended.log}"


def test_files_are_never_unpickled(home: Path, tmp_path: Path) -> None:
    """A node or router whose files are replaced or extended by pickles runs or exits cleanly."""
    traps = Traps.create_in(tmp_path)
    pickles = hostile.build_all_pickles(traps.marker)
    cases = [
        *generate_text_cases("node", "n1/node.toml", pickles[0]),
        *generate_text_cases("router", "router/router.toml", pickles[0]),
        *generate_data_cases(home, pickles),
    ]
    problems = run_all(cases, home, tmp_path, traps)
    assert traps.report_unpickling() == ""
    assert problems == {}


def test_database_values_are_never_unpickled(home: Path, tmp_path: Path) -> None:
    """A node whose database values are pickles either runs or exits with a clear error.

    The store is opened in raw mode even if the RocksDict settings ask for Python objects.
    """
    traps = Traps.create_in(tmp_path)
    cases = generate_value_cases(hostile.build_all_pickles(traps.marker))
    problems = run_all(cases, home, tmp_path, traps)
    assert traps.report_unpickling() == ""
    assert problems == {}


async def test_files_of_commands(home: Path, tmp_path: Path) -> None:
    """Commands fail with a clear error if run.json, a certificate or a corpus is a pickle."""
    traps = Traps.create_in(tmp_path)
    pickle, text = (
        hostile.build_binary_pickle(traps.marker),
        hostile.build_text_pickle(traps.marker),
    )
    for name, content in (
        ("replaced", pickle),
        ("filled", json.dumps(build_run_file(text)).encode()),
    ):
        (tmp_path / name / ".mailraft").mkdir(parents=True)
        (tmp_path / name / ".mailraft/run.json").write_bytes(content)
    corrupt_certs = shutil.copytree(home / "certs", tmp_path / "certs")
    (corrupt_certs / "ca.pem").write_bytes(pickle)
    (tmp_path / "corpus.tar.zst").write_bytes(pickle)
    status, certs_option = (CLI, "cluster", "status"), ("--dir", str(corrupt_certs))
    demo = ("examples.demo", "--dir", str(tmp_path / "demo"))
    printed = await asyncio.gather(
        run_failing(traps, tmp_path / "replaced", *status),
        run_failing(traps, tmp_path / "filled", *status),
        run_failing(traps, tmp_path, CLI, "certs", "list", *certs_option),
        run_failing(traps, tmp_path, CLI, "certs", "init", *certs_option),
        run_failing(traps, tmp_path, *demo, "--corpus", str(tmp_path / "corpus.tar.zst")),
    )
    for each in printed:
        assert "error: " in each
        assert "Traceback" not in each
    assert traps.report_unpickling() == ""


def build_run_file(text: str) -> object:
    """Return well-formed run.json content with `text` in every string field."""
    process = {"name": text, "node": 1, "address": text, "pid": 1}
    fields = {"cluster_id": text, "pid": 1, "certs": text}
    return {"version": 1, **fields, "router": process, "nodes": [process]}


async def run_failing(traps: Traps, directory: Path, module: str, *arguments: str) -> str:
    """Run a command that must fail under the guard, and return its output."""
    process = await asyncio.create_subprocess_exec(
        *command(traps.records, module, *arguments),
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT)},  # examples/ is not installed.
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    printed, _ = await process.communicate()
    assert process.returncode not in (0, UNPICKLED_STATUS), printed
    return printed.decode("utf-8", "replace")
