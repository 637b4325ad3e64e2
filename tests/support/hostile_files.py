"""Helpers that corrupt the files of a node or router one at a time, and then start the process."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import grpc
from rocksdict import Options, Rdict, WriteBatch  # noqa: TID251

from guarded import ForkServer, GuardedResult
from mailraft.node.engine import keys
from mailraft.v1 import (
    blob_pb2,
    blob_pb2_grpc,
    common_pb2,
    message_service_pb2,
    message_service_pb2_grpc,
)
from mailraft.wire.credentials import Credentials, open_sync_channel

READ_DEADLINE_S = 10.0
# RocksDB and RocksDict read none of these files as data, so one case corrupts all of them.
SIDE_FILES = ("IDENTITY", "LOCK", "LOG", "OPTIONS", "rocksdict-config")
LOCAL = common_pb2.ReadOptions(consistency=common_pb2.CONSISTENCY_LOCAL)

Corrupter = Callable[[Path], None]


@dataclass(frozen=True, slots=True)
class CorruptionCase:
    """One way to corrupt the directory of a stopped cluster before one of its processes starts."""

    name: str
    kind: str  # This is "node" or "router".
    config: str  # The path is relative to the cluster's directory.
    corrupt: Corrupter


def generate_text_cases(kind: str, config: str, pickle: bytes) -> Iterator[CorruptionCase]:
    """Yield cases that replace each text file of a process with a pickle, or append one to it."""
    name = {"node": "node-1", "router": "router"}[kind]
    certificates = (f"certs/{file}" for file in ("ca.pem", f"{name}.pem", f"{name}.key"))
    for path in (config, "map.json", *certificates):
        yield CorruptionCase(f"{path} replaced", kind, config, _make_replacer([path], pickle))
        yield CorruptionCase(f"{path} appended", kind, config, _make_appender([path], pickle))


def generate_data_cases(home: Path, pickles: list[bytes]) -> Iterator[CorruptionCase]:
    """Yield cases that replace each data file of a node with pickles, or append them to it."""
    files = [path for path in sorted((home / "n1/data").rglob("*")) if path.is_file()]
    side_files = [path for path in files if path.name.startswith(SIDE_FILES)]
    for group in (side_files, *([path] for path in files if path not in side_files)):
        paths = [str(path.relative_to(home)) for path in group]
        label, content = ", ".join(path.name for path in group), b"".join(pickles)
        yield CorruptionCase(
            f"{label} replaced", "node", "n1/node.toml", _make_replacer(paths, content)
        )
        yield CorruptionCase(
            f"{label} appended", "node", "n1/node.toml", _make_appender(paths, content)
        )


def generate_value_cases(pickles: list[bytes]) -> Iterator[CorruptionCase]:
    """Yield cases that replace every value in one column family with a RocksDict-style pickle.

    Each case also changes RocksDict's settings to declare that values are Python objects.
    """
    for family in keys.COLUMN_FAMILIES:
        yield CorruptionCase(
            f"rows of {family}", "node", "n1/node.toml", _make_row_overwriter([family], pickles, ())
        )
    # A corrupt node identity would stop the start before the other rows are read, so it is spared.
    spared = _make_row_overwriter([keys.META], pickles, (keys.NODE,))
    yield CorruptionCase("rows of meta except the identity", "node", "n1/node.toml", spared)


def run(
    case: CorruptionCase, home: Path, directory: Path, starter: ForkServer
) -> tuple[GuardedResult, list[grpc.StatusCode]]:
    """Start a process on a corrupted copy of the cluster, read all messages, and stop it.

    Returns how the process exited and the status of each read.
    """
    shutil.copytree(home, directory)
    case.corrupt(directory)
    process = starter.start(case.kind, directory / case.config, directory.with_suffix(".log"))
    reads: list[grpc.StatusCode] = []
    try:
        address = process.wait_until_serving()
        if address and case.kind == "node":
            reads = list(_read_all(address, home / "certs"))
    finally:
        ended = process.stop()
        shutil.rmtree(directory)
    return ended, reads


def find_in_log(database: Path, pickles: list[bytes]) -> set[bytes]:
    """Return the pickles that occur in the Raft log of a stopped node."""
    db, families = _open(database)
    rows = families[keys.LOG].iter()
    rows.seek_to_first()
    found: set[bytes] = set()
    while rows.valid():
        value = rows.value()
        found |= {pickle for pickle in pickles if pickle in value}
        rows.next()
    rows.status()
    del rows
    _close(db, families)
    return found


def _make_replacer(paths: list[str], content: bytes) -> Corrupter:
    def corrupt(directory: Path) -> None:
        for path in paths:
            (directory / path).write_bytes(content)

    return corrupt


def _make_appender(paths: list[str], content: bytes) -> Corrupter:
    def corrupt(directory: Path) -> None:
        for path in paths:
            with (directory / path).open("ab") as file:
                file.write(content)

    return corrupt


def _make_row_overwriter(
    names: list[str], pickles: list[bytes], spared: tuple[bytes, ...]
) -> Corrupter:
    def corrupt(directory: Path) -> None:
        database = directory / "n1/data/db"
        db, families = _open(database)
        batch = WriteBatch(raw_mode=True)
        for name in names:
            handle = db.get_column_family_handle(name)
            rows = families[name].iter()
            rows.seek_to_first()
            number = 0
            while rows.valid():
                if rows.key() not in spared:
                    batch.put(rows.key(), pickles[number % len(pickles)], handle)
                number += 1
                rows.next()
            assert number, f"the column family {name} is empty"
            del rows, handle
        db.write(batch)
        _close(db, families)
        config = database / "rocksdict-config.json"
        assert '"raw_mode":true' in config.read_text("utf-8")
        config.write_text('{"raw_mode":false,"prefix_extractors":{}}', "utf-8")

    return corrupt


def _open(database: Path) -> tuple[Rdict, dict[str, Rdict]]:
    names = keys.COLUMN_FAMILIES
    options = {name: Options(raw_mode=True) for name in names}
    db = Rdict(str(database), Options(raw_mode=True), options)
    return db, {name: db.get_column_family(name) for name in names}


def _close(db: Rdict, families: dict[str, Rdict]) -> None:
    for family in families.values():
        family.close()
    db.close()


def _read_all(address: str, certs: Path) -> Iterator[grpc.StatusCode]:
    """Read the messages of the account alice and their bodies, and yield the status codes."""
    with open_sync_channel(address, Credentials(certs, "client")) as channel:
        listing = message_service_pb2.ListMessagesRequest(
            account_id="alice",
            read_options=LOCAL,
            mailbox_role=common_pb2.MAILBOX_ROLE_INBOX,
        )
        stub = message_service_pb2_grpc.MessageServiceStub(channel)
        try:
            messages = stub.ListMessages(listing, timeout=READ_DEADLINE_S).messages
        except grpc.RpcError as error:
            yield error.code()
            return
        blobs = blob_pb2_grpc.BlobServiceStub(channel)
        for message in messages:
            request = blob_pb2.GetBlobRequest(
                account_id="alice", read_options=LOCAL, message_id=message.id
            )
            try:
                blobs.GetBlob(request, timeout=READ_DEADLINE_S)
                yield grpc.StatusCode.OK
            except grpc.RpcError as error:
                yield error.code()
