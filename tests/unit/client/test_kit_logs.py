"""Tests which part of the test kit's logs the report of a failed test shows."""

from pathlib import Path

from mailraft.client.testing.logs import SHOWN_MAX_BYTES, ServerLogs


def test_only_the_end_of_new_text_is_shown(tmp_path: Path) -> None:
    """A silent server and a deleted log are omitted, and a long text is marked as shortened."""
    for name in ("gateway", "n1", "n2", "router"):
        (tmp_path / f"{name}.log").write_bytes(b"old\n")
    logs = ServerLogs(tmp_path)
    (tmp_path / "gateway.log").write_bytes(b"old\nnew \xff\n")
    (tmp_path / "n1.log").write_bytes(b"old\nfirst" + b"x" * SHOWN_MAX_BYTES)
    (tmp_path / "n2.log").unlink()
    assert logs.read_new() == {"gateway": "new \ufffd\n", "n1": "..." + "x" * SHOWN_MAX_BYTES}
