import contextlib
import io
import mailbox
import tarfile
from pathlib import Path

import pytest
import zstandard
from examples.demo.delivery import DeliveryPlan

from mailraft.cluster.errors import CorpusError
from mailraft.migrate import corpus
from mailraft.migrate.corpus import Corpus
from mailraft.wire.limits import MESSAGE_MAX_BYTES

MESSAGES = {
    "a/1.eml": b"Subject: one\n\nbody\n",
    "a/2.eml": b"\x00\xff no header, \r lone CR\r\n",
    "b/3.eml": b">From here\n>>From there\n",
}


def _write_archive(path: Path, members: dict[str, bytes]) -> None:
    raw = io.BytesIO()
    with tarfile.open(fileobj=raw, mode="w") as archive:
        for name, content in members.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    path.write_bytes(zstandard.ZstdCompressor().compress(raw.getvalue()))


def _read_corpus(path: Path) -> dict[str, bytes]:
    return {message.name: message.raw for message in Corpus(path)}


def test_directory_of_archives(tmp_path: Path) -> None:
    """The .eml members of all archives are read unchanged, and mbox members are skipped."""
    _write_archive(tmp_path / "one.tar.zst", {**MESSAGES, "mbox/9.mbox": b"From x\n\n"})
    _write_archive(tmp_path / "two.tar.zst", {"c/4.eml": b"x"})
    assert _read_corpus(tmp_path) == {**MESSAGES, "c/4.eml": b"x"}
    assert _read_corpus(tmp_path / "two.tar.zst") == {"c/4.eml": b"x"}


def test_directory_tree_of_eml_files(tmp_path: Path) -> None:
    """A corpus contains exactly the .eml files at any depth, in a fixed order."""
    for name, content in {**MESSAGES, "a/readme.txt": b"no mail"}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(content)
    assert _read_corpus(tmp_path) == MESSAGES
    assert [message.name for message in Corpus(tmp_path)] == list(MESSAGES)


def test_maildir(tmp_path: Path) -> None:
    """A Maildir corpus has the messages in new and cur, including subfolders, but not in tmp."""
    for name, content in {
        "new/1.host": b"one",
        "cur/2.host:2,S": b"two",
        "tmp/3.host": b"not yet there",
        ".Sent/cur/4.host:2,S": b"three",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    assert sorted(_read_corpus(tmp_path).values()) == [b"one", b"three", b"two"]


MBOX = (
    b"From a@example.org Thu May 16 09:00:00 2024\n"
    b"Subject: one\n\nbody\n\n"
    b"From the text, not a separator\n>From quoted stays quoted\n\n"
    b"From MAILER-DAEMON Fri May 17 09:00:00 2024 +0200\n"
    b"Subject: two\n\ntext\nFrom within a paragraph, 09:00:00 2024\n\n"
)


def test_mbox_file(tmp_path: Path) -> None:
    """Reading an mbox corpus removes separators and the empty lines before them, but not
    quoting.
    """
    path = tmp_path / "saved"
    path.write_bytes(MBOX)
    assert list(_read_corpus(path).items()) == [
        (
            "saved#1",
            b"Subject: one\n\nbody\n\nFrom the text, not a separator\n>From quoted stays quoted\n",
        ),
        ("saved#2", b"Subject: two\n\ntext\nFrom within a paragraph, 09:00:00 2024\n"),
    ]


def test_mbox_written_by_python(tmp_path: Path) -> None:
    """Messages that Python's mailbox module wrote to an mbox file are read back unchanged."""
    path = tmp_path / "box"
    with contextlib.closing(mailbox.mbox(path)) as box:
        for content in (b"Subject: a\n\nx\n", b"Subject: b\n\ny\n"):
            box.add(content)
    assert list(_read_corpus(path).values()) == [b"Subject: a\n\nx\n", b"Subject: b\n\ny\n"]


def test_path_without_mail_is_rejected(tmp_path: Path) -> None:
    """A path without mail raises an error that names the supported formats."""
    with pytest.raises(CorpusError, match="there is no corpus at"):
        Corpus(tmp_path / "nothing")
    with pytest.raises(CorpusError) as caught:
        Corpus(tmp_path)
    assert "Maildir" in caught.value.hint
    (tmp_path / "text").write_bytes(b"Hello")
    with pytest.raises(CorpusError, match="neither"):
        Corpus(tmp_path / "text")


@pytest.mark.parametrize("content", [b"not zstd at all", b""])
def test_corrupt_archive_is_rejected(tmp_path: Path, content: bytes) -> None:
    """A corrupt archive raises an error instead of being read as an empty corpus."""
    (tmp_path / "x.tar.zst").write_bytes(content)
    with pytest.raises(CorpusError, match="cannot read the corpus"):
        _read_corpus(tmp_path)


def test_truncated_archive_is_rejected(tmp_path: Path) -> None:
    """A truncated archive raises an error instead of being read as a shorter corpus."""
    _write_archive(tmp_path / "x.tar.zst", {"a.eml": bytes(range(256)) * 4000})
    whole = (tmp_path / "x.tar.zst").read_bytes()
    (tmp_path / "x.tar.zst").write_bytes(whole[: len(whole) // 2])
    with pytest.raises(CorpusError, match="cannot read the corpus"):
        _read_corpus(tmp_path)


def test_demo_plan_skips_undeliverable_messages(tmp_path: Path) -> None:
    """The demo lists empty and oversized messages as skipped, and repeats the others as needed."""
    sizes = {"ok": 3, "empty": 0, "limit": MESSAGE_MAX_BYTES, "large": MESSAGE_MAX_BYTES + 1}
    for name, size in sizes.items():
        (tmp_path / f"{name}.eml").write_bytes(b"x" * size)
    plan = DeliveryPlan.from_corpus(Corpus(tmp_path), 5)
    assert (plan.messages, plan.repeats) == (6, 3)
    assert plan.skipped == ("empty.eml (0 bytes)", f"large.eml ({MESSAGE_MAX_BYTES + 1} bytes)")
    assert [message.name for message in plan] == ["limit.eml", "ok.eml"] * 3


def test_demo_plan_rejects_corpus_of_empty_messages(tmp_path: Path) -> None:
    """The demo rejects a corpus that contains only empty messages."""
    (tmp_path / "empty.eml").write_bytes(b"")
    with pytest.raises(CorpusError, match="no message"):
        DeliveryPlan.from_corpus(Corpus(tmp_path), 1)


def test_sample_messages_are_varied() -> None:
    """The bundled messages include both line endings, NUL, 8-bit bytes and overlong lines."""
    raw = [message.raw for message in Corpus(corpus.default_path())]
    assert len(raw) >= 24
    assert len(set(raw)) == len(raw)
    assert any(b"\r\n" in each for each in raw)
    assert any(b"\n" in each and b"\r" not in each for each in raw)
    assert any(b"\0" in each for each in raw)
    assert any(len(line) > 998 for each in raw for line in each.split(b"\n"))
    assert any(not each.isascii() for each in raw)
