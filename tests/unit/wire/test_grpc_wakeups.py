"""The socket through which grpc.aio wakes a busy event loop does not fill up."""

import asyncio
import socket
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest
from tests.unit.router.fakes import fake_cluster, find_method, open_dispatcher

from mailraft.wire import grpc_wakeups
from mailraft.wire.grpc_wakeups import BYTES_KEPT, CALLS_PER_TRIM, WakeupSocket, wakeup_socket


def count_bytes(reader):
    """Return the number of bytes that wait in a socket."""
    try:
        return len(reader.recv(4_096, socket.MSG_PEEK))
    except BlockingIOError:
        return 0


async def test_the_socket_of_a_busy_event_loop_does_not_fill_up():
    """Long iterations complete many operations, of which grpcio reads only one byte."""
    method = find_method("GetClusterMap")
    counts = []

    async def prolong_iterations():
        while True:
            time.sleep(0.003)  # noqa: ASYNC251 - this stands for the work of a saturated process
            counts.append(count_bytes(wakeup_socket._socket))
            await asyncio.sleep(0)

    async def make_calls(node):
        for _ in range(24):
            await node.unary(method, method.request(), 30.0, ())

    async with fake_cluster(1, 1) as cluster, open_dispatcher(cluster) as dispatcher:
        node = dispatcher.nodes.pool.get_connection(cluster.nodes[1].address)
        prolonging = asyncio.create_task(prolong_iterations())
        await asyncio.gather(*(make_calls(node) for _ in range(16)))
        assert not prolonging.done()
        prolonging.cancel()
    assert 0 < max(counts) < 200


def test_trimming_leaves_bytes_that_wake_the_event_loop():
    """A completed operation would otherwise wait for the next one."""
    reader, writer = socket.socketpair()
    with reader, writer:
        reader.setblocking(False)
        wakeups = WakeupSocket()
        wakeups._socket = reader
        writer.send(b"1" * 200)
        for _ in range(2 * CALLS_PER_TRIM):
            wakeups.record_call()
        assert count_bytes(reader) == BYTES_KEPT
    for _ in range(CALLS_PER_TRIM):
        wakeups.record_call()  # A closed socket causes no error.


async def test_the_socket_is_found_with_any_version_of_grpcio(monkeypatch):
    """An application that uses the client chooses the version."""
    async with fake_cluster(1, 1):
        monkeypatch.setattr(grpc_wakeups, "grpc", SimpleNamespace(__version__="1.999.0"))
        wakeups = WakeupSocket()
        wakeups.find()
        assert wakeups._socket is not None


async def test_a_missing_socket_is_reported_once(monkeypatch, caplog):
    """The socket of an application is not mistaken for that of grpcio."""
    with socket.socket() as foreign:
        foreign.setblocking(False)
        heap = SimpleNamespace(get_referrers=lambda _: [SimpleNamespace(read_socket=foreign)])
        monkeypatch.setattr(grpc_wakeups, "gc", heap)
        wakeups = WakeupSocket()
        wakeups.find()
        wakeups.find()
    [record] = caplog.records
    assert record.levelname == "WARNING"
    assert "was not found" in record.message


def test_a_socket_with_other_data_is_reported_and_left_alone(caplog):
    """A later grpcio might give the bytes a meaning."""
    reader, writer = socket.socketpair()
    with reader, writer:
        reader.setblocking(False)
        wakeups = WakeupSocket()
        wakeups._socket = reader
        writer.send(b"121" * 50)
        for _ in range(2 * CALLS_PER_TRIM):
            wakeups.record_call()
        assert count_bytes(reader) == 150
    [record] = caplog.records
    assert "must not be discarded" in record.message


START_AND_CALL = """
import asyncio, grpc
from mailraft.cluster.process.compose import _freeze_startup_objects
from mailraft.wire.credentials import Insecure, open_channel
from mailraft.wire.grpc_wakeups import wakeup_socket

async def main():
    server = {server}
    _freeze_startup_objects()
    async with open_channel("127.0.0.1:1", Insecure()):
        print(wakeup_socket._socket is not None)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("server", ["grpc.aio.server()", "None"])
def test_the_socket_is_found_if_the_first_channel_opens_after_the_start(server):
    """A node with seeds first serves with grpc.aio, and connects only after gc.freeze()."""
    command = [sys.executable, "-c", START_AND_CALL.format(server=server)]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    assert result.stdout == "True\n", result.stderr
