"""Tests of the parser for aliases(5) and virtual(5) files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from mailraft.accounts.aliases import alias_file
from mailraft.accounts.aliases.alias_file import AliasFormat

SAMPLES = Path(__file__).parents[2] / "data" / "aliases"


def parse_line(text: str, syntax: AliasFormat = AliasFormat.ALIASES) -> alias_file.AliasLine:
    """Parse a file that has one entry."""
    [entry] = alias_file.parse(text.encode("utf-8", "surrogateescape"), syntax)
    return entry


def test_an_aliases_file() -> None:
    """Continuation lines, comments, quoting and display names are read as Postfix reads them."""
    entries = alias_file.parse((SAMPLES / "aliases").read_bytes())
    assert [(each.line, each.name, each.targets, each.error) for each in entries] == [
        (2, "MAILER-DAEMON", ["postmaster"], ""),
        (3, "postmaster", ["root"], ""),
        (4, "root", ["alice"], ""),
        (5, "staff", ["alice", "bob", "carol"], ""),
        (9, "front desk", ["alice", "bob"], ""),
        (10, "bob", ["bob", "bob@example.com"], ""),
        (11, "Staff", ["alice"], ""),
    ]


def test_a_virtual_file() -> None:
    """A line that declares a domain is distinguished from an alias whose name has a dot."""
    entries = alias_file.parse((SAMPLES / "virtual").read_bytes())
    assert [each.name for each in entries if each.is_domain] == ["example.org"]
    assert [(each.name, each.targets) for each in entries[1:]] == [
        ("Info@example.org", ["alice", "bob"]),
        ("sales@example.org", ["info@example.org", "partner@example.com", "carol+sales"]),
        ("a b@example.org", ["c,d@example.com"]),
        ("jörg@example.org", ["alice"]),
        ("@example.net", ["@example.org"]),
        ("@example.org", ["carol"]),
        ("info@example.org", ["carol"]),
        ("john.doe", ["bob"]),
    ]


@pytest.mark.parametrize("name", ["aliases", "virtual"])
@pytest.mark.parametrize(
    ("encoding", "newline"), [("utf-8-sig", "\r\n"), ("utf-16", "\r\n"), ("utf-8", "\r")]
)
def test_files_from_other_editors(name: str, encoding: str, newline: str) -> None:
    """A byte order mark and other line endings do not change the result."""
    text = (SAMPLES / name).read_text("utf-8")
    converted = text.replace("\n", f" {newline}").encode(encoding)
    assert alias_file.parse(converted) == alias_file.parse(text.encode())


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('a: bob, "|/usr/bin/procmail -a x,y"', "delivery to a command"),
        ("a: |/bin/cat", "delivery to a command"),
        ("a: /dev/null", "delivery to a file"),
        ("a: bob # the owner", "move the comment"),
        ('a: "bob, carol', 'unmatched "'),
        ("a: bob (note", "unmatched ("),
        ("a: <bob", "unmatched <"),
        ("a:", "no target"),
        ("a bob", "NAME: TARGET"),
        (" a: bob", "no line to continue"),
        ("a: j\udcf6rg", "not valid UTF-8"),
        ("a:\N{NO-BREAK SPACE}bob", "U+00A0"),
        ("a: bob, :include:", "not followed by a path"),
        ("a: :include:list", "not absolute"),
        ("a: :include:/no/such/file", "No such file"),
    ],
)
def test_an_unsupported_aliases_line_is_rejected_as_a_whole(text: str, error: str) -> None:
    """No target of such a line is kept, and the reason is reported."""
    entry = parse_line(text)
    assert error in entry.error
    assert entry.targets == []


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (r"/^(.*)@example\.org$/ $1", "regexp"),
        ("a@example.org", "ADDRESS TARGET"),
        ("a@example.org: bob", "has a colon"),
        ("a@example.org :include:/list", "only in aliases(5)"),
    ],
)
def test_an_unsupported_virtual_line_is_rejected(text: str, error: str) -> None:
    """Lines of other table types are not taken for addresses."""
    assert error in parse_line(text, AliasFormat.VIRTUAL).error


def test_included_files_are_expanded(tmp_path: Path) -> None:
    """Included files may be nested and may include each other, but may not hide a command."""
    outer, inner, fifo = tmp_path / "outer", tmp_path / "inner list", tmp_path / "fifo"
    outer.write_text(f'# members\nalice, bob\n":include:{inner}"\n')
    inner.write_text(f"carol\nalice\n:INCLUDE: {outer}\n")
    entry = parse_line(f"list: :include:{outer}, dave")
    assert (entry.targets, entry.included) == (["alice", "bob", "carol", "dave"], [outer, inner])
    inner.write_text("carol\n|/bin/archive\n")
    assert f"{inner}, line 2: delivery to a command" in parse_line(f"l: :include:{outer}").error
    os.mkfifo(fifo)
    assert "not a regular file" in parse_line(f"list: :include:{fifo}").error


def test_a_display_name_is_not_taken_for_the_name_of_an_alias():
    """Only targets can have display names."""
    wrong, right = alias_file.parse(b"Sales <s@example.org> anna\ninfo Ben <b@example.org>, anna")
    assert "display name" in wrong.error
    assert right.targets == ["b@example.org", "anna"]
