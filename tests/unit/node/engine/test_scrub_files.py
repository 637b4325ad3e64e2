"""A flipped bit in any file of a store is detected without going through RocksDB."""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine_machines import GROUP, INITIAL_CONFIGURATION, REPLICA, append, apply, command
from mailraft.node.common.interfaces import Put
from mailraft.node.engine import log_blocks
from mailraft.node.engine.errors import CorruptionError, FileDamagedError, LostWritesError
from mailraft.node.engine.files import blob_records, scrub_files
from mailraft.node.engine.files.restoration import DISPOSABLE
from mailraft.node.engine.files.scrub_files import (
    FileCheck,
    FileFingerprint,
    list_files,
)
from mailraft.node.engine.store import NodeStore
from open_store import copy_open_store

SEED, FLIPS = 7, 40
RNG = random.Random(SEED)


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a copy of a running node's data directory, with every kind of RocksDB file."""
    directory = tmp_path_factory.mktemp("node")
    store = NodeStore.open(directory, cluster_id="c1", node=1)
    store.create_group(GROUP, REPLICA, INITIAL_CONFIGURATION)
    for index in range(2, 300):
        entry = command(index, RNG.randbytes(700))
        store.write([append(entry), apply(index, Put(b"row-%d" % index, b"value"))])
        if index == 200:
            for family in store._backend._families.values():  # type: ignore[attr-defined]
                family.flush()
    store.flush()
    store._watermark.record(store.sequence, force=True)  # Bypass the rate limit of the watermark.
    copy = copy_open_store(directory, directory.with_name("image"))
    store.close()
    return copy


def run_check(path: Path, before: FileFingerprint | None = None) -> FileCheck:
    """Run a complete check of one file, and return it."""
    check = FileCheck(path, before, settled_s=0.0)
    list(check.steps())
    return check


def flip_bit(path: Path, byte: int, bit: int) -> None:
    """Flip one bit of a file in place, as a failing disk would."""
    with path.open("r+b") as file:
        file.seek(byte)
        [value] = file.read(1)
        file.seek(byte)
        file.write(bytes((value ^ 1 << bit,)))


def sample_bits(path: Path, count: int) -> Iterator[tuple[int, int]]:
    """Yield the (byte, bit) positions of a file: all of them, or a sample of `count`."""
    bits = range(path.stat().st_size * 8)
    for offset in bits if len(bits) <= count else RNG.sample(bits, count):
        yield divmod(offset, 8)


def list_record_ends(data: bytes) -> list[int]:
    """Return the offsets at which the records in the first block of a log end."""
    ends, offset = [], 0
    while offset + 7 <= min(len(data), log_blocks.BLOCK_BYTES):
        offset += 7 + int.from_bytes(data[offset + 4 : offset + 6], "little")
        ends.append(offset)
    return ends


def test_every_kind_of_file_is_checked(image: Path) -> None:
    """Every file in the data directory is checked, except RocksDB's LOCK and diagnostic LOG."""
    kinds = {path.name.rstrip("0123456789").removesuffix("-") for path in list_files(image)}
    kinds = {name.lstrip("0123456789") for name in kinds}
    unread = {"OPTIONS", "IDENTITY", "rocksdict-config.json"}
    assert kinds == {".sst", ".blob", ".log", "MANIFEST", "CURRENT", "watermark"} | unread
    present = {path.name for path in (image / "db").iterdir()} | {"watermark"}
    assert present - {path.name for path in list_files(image)} == {"LOCK", "LOG"}


def test_intact_files_pass(image: Path) -> None:
    """An intact file raises no false alarm, on its first check or on later ones."""
    for path in list_files(image):
        first = run_check(path)
        assert not first.problem, path
        assert not run_check(path, first.fingerprint).problem, path


def test_every_flipped_bit_is_detected(image: Path) -> None:
    """A flipped bit is detected in any file: all bits of small files and a sample of large ones."""
    for path in list_files(image):
        seen = run_check(path).fingerprint
        for byte, bit in sample_bits(path, FLIPS if path.stat().st_size > 64 else 512):
            flip_bit(path, byte, bit)
            assert run_check(path, seen).problem, (
                f"{path.name}: byte {byte}, bit {bit} (seed {SEED})"
            )
            flip_bit(path, byte, bit)


def test_a_truncated_file_is_detected(image: Path, tmp_path: Path) -> None:
    """The truncation of a table, a blob file or the watermark is detected."""
    for path in list_files(image):
        if path.suffix not in {".sst", ".blob"} and path.name != "watermark":
            continue
        copy = Path(shutil.copy(path, tmp_path / path.name))
        seen = run_check(copy).fingerprint
        os.truncate(copy, copy.stat().st_size - 1)
        assert run_check(copy, seen).problem, path


def test_a_log_that_is_being_written_passes(image: Path, tmp_path: Path) -> None:
    """A write-ahead log may end in a partial record, but only if it was written recently."""
    [log] = (image / "db").glob("*.log")
    copy = Path(shutil.copy(log, tmp_path / log.name))
    os.truncate(copy, copy.stat().st_size - 100)
    young = FileCheck(copy, None)
    list(young.steps())
    assert not young.problem
    assert run_check(copy).problem


@pytest.mark.parametrize("settled_s", [0.0, 3600.0])
@pytest.mark.parametrize("pattern", ["*.log", "MANIFEST-*"])
def test_a_log_that_grows_during_the_check_passes(
    image: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pattern: str, settled_s: float
) -> None:
    """The scrub pauses after each chunk, and a busy node appends records in the meantime."""
    monkeypatch.setattr(scrub_files, "CHUNK_BYTES", log_blocks.BLOCK_BYTES)
    [log] = (image / "db").glob(pattern)
    data = log.read_bytes()
    boundaries = list_record_ends(data)
    copy = tmp_path / log.name
    for size in (boundaries[0], boundaries[len(boundaries) // 2], boundaries[-2]):
        copy.write_bytes(data[:size])
        check = FileCheck(copy, None, settled_s=settled_s)
        read_bytes = 0
        for step_bytes in check.steps():
            read_bytes += step_bytes
            with copy.open("ab") as file:
                file.write(data[file.tell() :][:100])
        assert not check.problem
        assert read_bytes == size


def test_a_record_that_is_completed_during_the_check_passes(
    image: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A clock that is ahead of the file system's makes even a growing log seem settled."""
    monkeypatch.setattr(scrub_files, "CHUNK_BYTES", log_blocks.BLOCK_BYTES)
    [log] = (image / "db").glob("*.log")
    data = log.read_bytes()
    copy = tmp_path / log.name
    copy.write_bytes(data[:-100])
    check = FileCheck(copy, None, settled_s=0.0)
    steps = check.steps()
    first_bytes = next(steps)
    with copy.open("ab") as file:
        file.write(data[-100:])
    assert first_bytes < len(data) - 100
    assert first_bytes + sum(steps) == len(data) - 100
    assert not check.problem


def test_a_corrupt_length_in_a_recently_written_manifest_is_detected(
    image: Path, tmp_path: Path
) -> None:
    """A length that points past the end is not mistaken for a record that is being written."""
    [manifest] = (image / "db").glob("MANIFEST-*")
    copy = Path(shutil.copy(manifest, tmp_path / manifest.name))
    os.truncate(copy, copy.stat().st_size - 3)
    partial = FileCheck(copy, None)
    list(partial.steps())
    assert not partial.problem
    flip_bit(copy, 5, 6)  # The high byte of the first record's length.
    corrupt = FileCheck(copy, None)
    list(corrupt.steps())
    assert "damaged" in corrupt.problem


def test_a_table_that_is_being_written_is_not_remembered(image: Path, tmp_path: Path) -> None:
    """No hash is recorded for a table that is incomplete or was modified a moment ago."""
    table = next((image / "db").glob("*.sst"))
    copy = Path(shutil.copy(table, tmp_path / table.name))
    young = FileCheck(copy, None)
    list(young.steps())
    assert young.fingerprint is None
    os.truncate(copy, copy.stat().st_size // 2)
    assert run_check(copy).fingerprint is None


def test_a_deleted_file_is_not_reported_as_damage(tmp_path: Path) -> None:
    """A missing file is not damage, because compaction deletes files all the time."""
    check = run_check(tmp_path / "000007.sst", FileFingerprint(1, 1, "0"))
    assert not check.problem
    assert check.fingerprint is None


def test_a_replaced_file_is_not_reported_as_damage(image: Path, tmp_path: Path) -> None:
    """A file that was replaced by a rename does not count as modified."""
    copy = Path(shutil.copy(image / "db" / "IDENTITY", tmp_path / "IDENTITY"))
    seen = run_check(copy).fingerprint
    fresh = tmp_path / "fresh"
    fresh.write_bytes(b"another identity")
    fresh.replace(copy)
    again = run_check(copy, seen)
    assert not again.problem
    assert again.fingerprint != seen


@pytest.mark.parametrize("name", DISPOSABLE)
def test_flips_in_files_that_are_never_read_are_harmless(
    image: Path, tmp_path: Path, name: str
) -> None:
    """A store opens with the same data if RocksDB's informational files are damaged."""
    for byte, bit in list(sample_bits(next((image / "db").glob(f"{name}*")), 12)):
        copy = Path(shutil.copytree(image, tmp_path / f"{byte}-{bit}"))
        flip_bit(next((copy / "db").glob(f"{name}*")), byte, bit)
        store = NodeStore.open(copy, cluster_id="c1", node=1)
        assert store.load(GROUP).last_index == 299
        assert store.view(GROUP).get(b"row-299") == b"value"
        store.close()


def test_startup_detects_flipped_bits_in_the_manifest(image: Path) -> None:
    """A flipped bit is detected in every manifest record except the last.

    RocksDB treats a record with a corrupt length as the end, and opens without the later tables. In
    the last record, corruption cannot be distinguished from a partial write.
    """
    [manifest] = (image / "db").glob("MANIFEST-*")
    data, offset, last = manifest.read_bytes(), 0, 0
    while offset < len(data):
        last, offset = offset, offset + 7 + int.from_bytes(data[offset + 4 : offset + 6], "little")
    assert last > 800
    for bit_offset in range(last * 8):
        byte, bit = divmod(bit_offset, 8)
        changed = bytearray(data)
        changed[byte] ^= 1 << bit
        assert log_blocks.find_damaged_block(bytes(changed)) == 0, f"byte {byte}, bit {bit}"
    for cut in range(last, len(data) + 1):
        assert log_blocks.find_damaged_block(data[:cut]) is None


def test_a_store_whose_manifest_would_end_early_does_not_open(image: Path, tmp_path: Path) -> None:
    """A store does not open if one bit in the length of a manifest record is flipped."""
    copy = Path(shutil.copytree(image, tmp_path / "copy"))
    [manifest] = (copy / "db").glob("MANIFEST-*")
    data, offset = manifest.read_bytes(), 0
    for _ in range(9):  # Skip to a record that adds a table.
        offset += 7 + int.from_bytes(data[offset + 4 : offset + 6], "little")
    flip_bit(manifest, offset + 5, 3)
    with pytest.raises(FileDamagedError):
        NodeStore.open(copy, cluster_id="c1", node=1)
    flip_bit(manifest, offset + 5, 3)
    NodeStore.open(copy, cluster_id="c1", node=1).close()


@pytest.mark.parametrize("name", ["CURRENT", "MANIFEST-", "000"])
def test_flips_in_files_that_startup_reads_are_detected(
    image: Path, tmp_path: Path, name: str
) -> None:
    """A store does not open with a flipped bit in CURRENT, the manifest or the write-ahead log."""
    pattern = "*.log" if name == "000" else f"{name}*"
    [path] = (image / "db").glob(pattern)
    for byte, bit in sample_bits(path, 128 if name == "CURRENT" else 12):
        copy = tmp_path / f"{byte}-{bit}"
        shutil.copytree(image, copy, copy_function=os.link)
        target = copy / "db" / path.name
        target.unlink()  # Remove the hard link, so that the shared file is not modified.
        shutil.copy(path, target)
        flip_bit(target, byte, bit)
        with pytest.raises((CorruptionError, LostWritesError)):
            NodeStore.open(copy, cluster_id="c1", node=1)


@pytest.mark.parametrize("name", ["000001.sst", "000001.blob"])
def test_the_empty_output_of_a_slow_compaction_is_no_damage(tmp_path, name):
    """The node would otherwise quarantine a healthy store."""
    (tmp_path / name).touch()
    unfinished = FileCheck(tmp_path / name, None, settled_s=0)
    assert list(unfinished.steps()) == []
    assert not unfinished.problem


def test_a_blob_file_with_only_its_header_is_not_remembered(image, tmp_path):
    """Its growth would otherwise count as damage."""
    blob = next((image / "db").glob("*.blob"))
    unfinished = tmp_path / blob.name
    unfinished.write_bytes(blob.read_bytes()[: blob_records.HEADER_BYTES])
    check = run_check(unfinished)
    assert (check.problem, check.fingerprint) == ("", None)


def test_a_new_table_with_a_reused_name_and_inode_is_not_damage(image, tmp_path):
    """RocksDB can reuse the number of a table that it has never listed in the manifest."""
    tables = sorted((image / "db").glob("*.sst"), key=lambda each: each.stat().st_size)
    path = tmp_path / "000099.sst"
    path.write_bytes(tables[0].read_bytes())
    seen = run_check(path).fingerprint
    path.write_bytes(tables[-1].read_bytes())
    again = run_check(path, seen)
    assert not again.problem
    assert again.fingerprint.inode == seen.inode
    assert again.fingerprint.digest != seen.digest


def test_an_unrelated_file_does_not_hide_the_truncation_of_a_log(image, tmp_path):
    """Only RocksDB's own logs decide which log is the newest."""
    [log] = (image / "db").glob("*.log")
    copy = tmp_path / log.name
    copy.write_bytes(log.read_bytes()[:-100])
    (tmp_path / "zz.log").touch()
    assert run_check(copy).problem
