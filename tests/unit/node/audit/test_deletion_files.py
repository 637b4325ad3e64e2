"""The deletion log stays within its size, and reports every record that it does not have."""

import errno
import json
import math
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from mailraft.internal.v1.deletion_log_service_pb2 import ListDeletionsRequest
from mailraft.node.audit import files, writer
from mailraft.node.audit.search import DeletionSearch

MAX_BYTES = 64 * 1024
START_MS = 1_800_000_000_000


class LogUnderTest:
    """A writer with a clock that advances with each record."""

    def __init__(self, directory):
        self.data_dir = directory / "data"
        self.directory = directory / "log"
        self.now_ms = START_MS
        self.dropped = []
        self.start()

    def start(self):
        self.writer = writer.DeletionLogWriter(
            self.directory,
            MAX_BYTES,
            data_dir=self.data_dir,
            wall_ms=lambda: self.now_ms,
            on_drop=self.dropped.append,
        )
        self.writer.flush()

    def add(self, account, count=1, **fields):
        for _ in range(count):
            self.now_ms += 1
            self.writer.add({"account": account, "action": "expunge", **fields}, account)

    def search(self, account, deadline_s=math.inf, limit=1_000, **period):
        request = ListDeletionsRequest(account_id=account, limit=limit, **period)
        return DeletionSearch(self.writer, request, deadline_s).run()

    def measure_bytes(self):
        return sum(each.stat().st_size for each in self.directory.iterdir())


@pytest.fixture
def log(tmp_path, monkeypatch):
    """Return a log in which each source has a share of about ten records."""
    monkeypatch.setattr(writer, "SHARE_BYTES", 750)
    return LogUnderTest(tmp_path)


def list_gaps(response):
    """Return the reason and the count of each gap."""
    return [(each.reason, each.count) for each in response.gaps]


def test_a_flood_displaces_only_its_own_records(log):
    """The first records of the flood stay, and the displaced ones are counted exactly."""
    log.add("bob")
    log.add("eve", 3_000)
    log.add("bob")
    bob = log.search("bob")
    assert (len(bob.records), list_gaps(bob), bob.is_rotated) == (2, [], False)
    eve = log.search("eve")
    [(reason, count)] = list_gaps(eve)
    assert (reason, count + len(eve.records)) == (writer.DISPLACED, 3_000)
    assert json.loads(eve.records[0])["time"].endswith(":00.002Z")
    assert log.measure_bytes() <= MAX_BYTES
    assert not log.search("eve", since_ms=log.now_ms - 10).gaps


def test_each_hour_renews_the_share_of_a_source(log, monkeypatch):
    """So does an excess of sources, whose table would otherwise grow without a limit."""

    def count_bulk_records():
        log.writer.flush()
        return len(log.writer.bulk.get_path(1).read_text().splitlines())

    log.add("eve", 20)
    flooded = count_bulk_records()
    log.now_ms = START_MS + writer.SHARE_PERIOD_MS - 2
    log.add("eve")
    assert count_bulk_records() == flooded + 1
    log.add("eve", 20 - flooded)
    assert count_bulk_records() == flooded + 1
    log.add("eve")
    assert count_bulk_records() == flooded + 2
    monkeypatch.setattr(writer, "SOURCES_MAX", 1)
    log.add("bob")
    log.add("eve")
    assert count_bulk_records() == flooded + 2


@pytest.mark.parametrize(("disk_bytes", "max_bytes"), [(320_000, 16_000), (0, MAX_BYTES)])
def test_the_log_takes_at_most_a_twentieth_of_its_disk(
    tmp_path, monkeypatch, disk_bytes, max_bytes
):
    """The setting alone applies if the file system reports no size."""
    monkeypatch.setattr(writer.shutil, "disk_usage", lambda _: SimpleNamespace(total=disk_bytes))
    log = LogUnderTest(tmp_path)
    for number in range(2_000):
        log.add(f"user{number}")
    log.writer.flush()
    assert max_bytes / 2 < log.measure_bytes() <= max_bytes


def test_all_records_are_durable_before_the_log_counts_as_complete(log, monkeypatch):
    """Each file and the directory are synced while the markers of a crash still exist."""
    synced = set()

    def record_sync(file):
        assert (log.directory / writer.RUNNING_FILE).exists()
        assert (log.data_dir / writer.RUNNING_FILE).exists()
        synced.add(os.fstat(file).st_ino)

    for number in range(100):
        log.add(f"user{number}")
    log.add("eve", 60)
    monkeypatch.setattr(os, "fsync", record_sync)
    log.writer.close()
    assert len(log.writer.main.list_numbers()) > 1
    assert len(log.writer.bulk.list_numbers()) > 1
    assert synced == {each.stat().st_ino for each in (log.directory, *log.directory.iterdir())}
    assert not (log.data_dir / writer.RUNNING_FILE).exists()


def test_the_search_reads_rotated_files_and_tells_where_they_begin(log):
    """Many accounts push the oldest records out, and the log says so."""
    for number in range(2_000):
        log.add(f"user{number}")
    assert not log.search("user0").records
    assert log.measure_bytes() <= MAX_BYTES
    response = log.search("user1700")
    assert (len(response.records), response.is_rotated) == (1, True)
    assert log.search(f"user{response.start_ms - START_MS - 1}").records
    assert not log.search(f"user{response.start_ms - START_MS - 2}").records


def test_the_newest_records_of_the_period_are_returned(log):
    """The order holds across both series."""
    log.add("bob", 30)
    response = log.search("bob", limit=4, until_ms=START_MS + 12)
    assert [json.loads(each)["time"][-3:-1] for each in response.records] == [
        "09",
        "10",
        "11",
        "12",
    ]
    assert response.has_more
    assert not log.search("bob", limit=4, since_ms=START_MS + 27).has_more


def test_a_text_cannot_imitate_a_line(log):
    """Neither an account's ID nor another field can produce a record or a gap."""
    forged = '"}\n{"time":"2027-01-01T00:00:00.000Z","account":"bob","action":"drop_records",'
    log.add("eve", actor=forged)
    log.add(forged)
    response = log.search("bob")
    assert [*response.records, *response.gaps, *response.problems] == []
    assert json.loads(log.search("eve").records[0])["actor"] == forged
    assert len(log.search(forged).records) == 1


def test_a_full_disk_drops_and_counts_records(log, monkeypatch):
    """The count is reported during the failure and after a restart, and no line is torn."""
    write = os.write

    def write_a_part(file, data):
        write(file, data[:10])
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(files.os, "write", write_a_part)
        log.add("bob", 3)
        assert list_gaps(log.search("bob")) == [(writer.WRITE_FAILED, 3)]
    log.add("bob")
    log.writer.close()
    log.start()
    response = log.search("bob")
    assert (len(response.records), list_gaps(response)) == (1, [(writer.WRITE_FAILED, 3)])
    assert sum(log.dropped) == 3
    assert not log.search("ann").gaps
    assert all(map(json.loads, log.writer.main.get_path(1).read_text().splitlines()))


def test_a_slow_disk_bounds_the_queue_of_a_flood_separately(log, monkeypatch):
    """Another account's record is still queued."""
    monkeypatch.setattr(writer, "QUEUED_LINES_MAX", 20)
    log.add("eve", 100)
    log.add("bob")
    assert len(log.search("bob").records) == 1
    eve = log.search("eve")
    assert list_gaps(eve) == [(writer.QUEUE_FULL, 100 - len(eve.records))]


def test_a_crash_leaves_a_gap(log):
    """The queued records are lost, and the next line does not continue a torn one."""
    log.add("bob")
    with log.writer.main.get_path(1).open("a") as file:
        file.write('{"time":"20')
    log.start()
    log.add("bob")
    response = log.search("bob")
    assert (len(response.records), list_gaps(response)) == (1, [(writer.CRASHED, 0)])
    assert not log.search("bob", since_ms=log.now_ms).gaps


def test_a_run_without_the_logs_disk_leaves_a_gap(log):
    """The data directory remembers what the log's directory could not."""
    log.writer.close()
    moved = log.directory.rename(log.directory.with_name("moved"))
    log.directory.touch()
    log.start()
    log.add("bob")
    assert log.search("bob").problems
    log.writer.close()
    log.directory.unlink()
    moved.rename(log.directory)
    log.start()
    assert list_gaps(log.search("bob")) == [(writer.CRASHED, 0)]


def test_what_could_not_be_searched_is_named(log):
    """This holds for a missing file, a damaged record and the end of the search's time."""
    for number in range(300):
        log.add(f"user{number}")
    assert log.search("bob", deadline_s=0).problems == ["the search did not finish in time"]
    log.writer.main.get_path(2).unlink()
    first = log.writer.main.get_path(1)
    first.write_bytes(first.read_bytes().replace(b'"user0","action"', b'"user0",\xff"action"'))
    missing, damaged = log.search("user0").problems
    assert missing.endswith("main-000002.jsonl is missing")
    assert "damaged" in damaged


def test_the_log_is_next_to_a_regular_audit_file(tmp_path):
    """Otherwise it is in the data directory."""
    data = Path("data")
    assert files.choose_directory(tmp_path / "a.jsonl", data, 2) == tmp_path / "a.jsonl.deletions-2"
    assert files.choose_directory(Path(os.devnull), data, 2) == data / "audit.jsonl.deletions-2"


@pytest.mark.parametrize("count", [1, 200], ids=["one file", "bulk files"])
def test_expired_records_leave_every_file_and_become_a_gap(log, count):
    """A search reports the expired period, and is complete for the time after it."""
    log.add("former", count)
    cutoff_ms = log.now_ms + 1
    log.now_ms += 1_000
    log.add("bob")
    log.writer.flush()
    log.writer.expire(cutoff_ms)
    assert not [each for each in log.directory.iterdir() if b"former" in each.read_bytes()]
    former = log.search("former", until_ms=cutoff_ms - 1)
    assert (list(former.records), list_gaps(former)) == ([], [(writer.EXPIRED, 0)])
    log.add("former", 20)
    bob = log.search("bob", since_ms=cutoff_ms + 1)
    assert (len(bob.records), list_gaps(bob), list(bob.problems)) == (1, [], [])
    assert bob.start_ms == cutoff_ms
    assert len(log.search("former").records) == 20


def test_a_log_without_old_records_stays_complete(log):
    """The line with which the log begins is no record."""
    log.now_ms += 1_000
    log.add("bob")
    log.writer.flush()
    log.writer.expire(START_MS + 500)
    bob = log.search("bob")
    assert (len(bob.records), list_gaps(bob), bob.start_ms) == (1, [], START_MS)
