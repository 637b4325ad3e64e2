"""Tests of the power failure simulation with handwritten strace transcripts."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.system.faults.disk_trace import DiscardedWrites, PowerCut

OPEN = '7 openat(AT_FDCWD</x>, "{f}", O_WRONLY|O_CREAT|O_CLOEXEC, 0644) = 9<{f}>\n'
NAMED = "7 fsync(4<{d}>) = 0\n"
TEN = '7 write(9<{f}>, ""..., 10) = 10\n'
SYNC = "8 fdatasync(9<{f}>) = 0\n"


def surviving_size(
    directory: Path, transcript: str, name: str = "000004.log", size: int = 20
) -> int | None:
    """Return the size of a new file after a simulated power failure, or None if it is deleted."""
    cut = PowerCut(directory)
    path = directory / name
    path.write_bytes(b"x" * size)
    cut.follow(transcript.format(f=path, d=directory).splitlines())
    cut.cut()
    return path.stat().st_size if path.exists() else None


@pytest.mark.parametrize(
    ("description", "transcript", "left"),
    [
        ("synced in between", OPEN + TEN + SYNC + NAMED + TEN, 10),
        ("never synced", OPEN + NAMED + TEN + TEN, 0),
        ("directory never synced", OPEN + TEN + TEN + SYNC, None),
        ("created after the directory sync", NAMED + OPEN + TEN + TEN + SYNC, None),
        ("the sync failed", OPEN + NAMED + TEN + SYNC + TEN + "8 fsync(9<{f}>) = -1 EIO (x)\n", 10),
        (
            "written while the sync ran",
            OPEN
            + NAMED
            + TEN
            + "8 fdatasync(9<{f}> <unfinished ...>\n"
            + TEN
            + "8 <... fdatasync resumed>) = 0\n",
            10,
        ),
        (
            "the sync did not return",
            OPEN + NAMED + TEN + SYNC + TEN + "8 fdatasync(9<{f}> <unfinished ...>\n"
            "8 +++ killed by SIGKILL +++\n",
            10,
        ),
        (
            "another thread's write in two lines",
            OPEN
            + NAMED
            + '6 write(9<{f}>, ""..., 10 <unfinished ...>\n'
            + SYNC
            + "6 <... write resumed>) = 10\n"
            + TEN
            + SYNC,
            20,
        ),
    ],
)
def test_only_synced_data_survives(
    tmp_path: Path, description: str, transcript: str, left: int | None
) -> None:
    """Data survives only if a successful sync began after the write and the name is durable."""
    assert surviving_size(tmp_path, transcript) == left, description


def test_unsynced_overwrite_is_torn(tmp_path: Path) -> None:
    """Of two overwritten slots, the synced one is intact and the unsynced one is zeroed."""
    path = tmp_path / "watermark"
    path.write_bytes(b"a" * 8)
    cut = PowerCut(tmp_path)
    write = f'7 pwrite64(9<{path}>, ""..., 4, {{}}) = 4\n'
    cut.follow((write.format(0) + SYNC.format(f=path) + write.format(4)).splitlines())
    path.write_bytes(b"bbbbcccc")
    assert cut.cut() == DiscardedWrites(torn=1)
    assert path.read_bytes() == b"bbbb\0\0\0\0"


def test_rename_preserves_synced_data(tmp_path: Path) -> None:
    """A file that is synced and then renamed over CURRENT survives intact."""
    current, fresh = tmp_path / "CURRENT", tmp_path / "000007.dbtmp"
    current.write_bytes(b"x" * 10)
    cut = PowerCut(tmp_path)
    moved = OPEN + TEN + SYNC + f'7 rename("{fresh}", "{current}") = 0\n'
    cut.follow(moved.format(f=fresh).splitlines())
    assert cut.cut() == DiscardedWrites()
    assert current.stat().st_size == 10


@pytest.mark.parametrize("ending", [" <unfinished ...>", ") = ?"])
def test_file_created_during_the_kill_is_lost(tmp_path: Path, ending: str) -> None:
    """A call can create a file although the transcript has no result for it."""
    path = tmp_path / "new"
    cut = PowerCut(tmp_path)
    cut.follow([f'7 openat(AT_FDCWD</>, "{path}", O_RDWR|O_CREAT, 0600{ending}'])
    path.touch()
    assert cut.cut() == DiscardedWrites(files=1)
    assert not path.exists()


def test_untraced_file_fails_the_simulation(tmp_path: Path) -> None:
    """An incomplete transcript is rejected because it would prove nothing."""
    with pytest.raises(AssertionError, match="was not traced"):
        surviving_size(tmp_path, "")
