"""Mailboxes are found by the paths, ids and roles that users type."""

from __future__ import annotations

import pytest

from mailraft.client import MailboxRole, errors
from mailraft.client.paths import build_paths, find
from mailraft.v1 import mailbox_pb2

Mailbox = mailbox_pb2.Mailbox

ALL = [
    Mailbox(id="F1", name="INBOX", role=MailboxRole.INBOX),
    Mailbox(id="F2", name="Archive"),
    Mailbox(id="F3", name="2026", parent_id="F2"),
    Mailbox(id="F4", name="Papierkorb", role=MailboxRole.TRASH),
    Mailbox(id="F5", name="Büro"),
    Mailbox(id="F6", name="a/b"),
    Mailbox(id="F7", name="Work"),
    Mailbox(id="F8", name="work"),
    Mailbox(id="F9", name="inbox", parent_id="F1"),
]


def test_a_path_joins_the_names_from_the_top_level() -> None:
    """A path joins the names from the top level with slashes, in whatever order they are listed."""
    assert build_paths(ALL[::-1])["F3"] == "Archive/2026"
    assert build_paths(ALL)["F9"] == "INBOX/inbox"


def test_a_cycle_of_parents_yields_a_finite_path() -> None:
    """A mailbox that appears to be its own parent after a concurrent move still gets a finite
    path.
    """
    assert build_paths([Mailbox(id="F2", name="a", parent_id="F2")])["F2"].startswith("a/a/a")


@pytest.mark.parametrize(
    ("named", "expected"),
    [
        ("INBOX", "F1"),
        ("inbox", "F1"),
        ("Inbox/Inbox", "F9"),
        ("Archive/2026", "F3"),
        ("archive/2026", "F3"),
        ("F3", "F3"),
        ("trash", "F4"),
        ("\\Trash", "F4"),
        ("Papierkorb", "F4"),
        ("Bu\N{COMBINING DIAERESIS}ro", "F5"),  # macOS uses decomposed characters.
        ("a/b", "F6"),
        ("Work", "F7"),
        ("work", "F8"),
    ],
)
def test_a_mailbox_is_found_by_path_id_or_role(named: str, expected: str) -> None:
    """A path, an id or a role finds the mailbox, and an exact match wins over another case."""
    assert find(ALL, named).id == expected


def test_an_unknown_mailbox_gets_a_suggestion() -> None:
    """An unknown path raises MailboxNotFoundError, which suggests the closest existing path."""
    with pytest.raises(errors.MailboxNotFoundError, match="'Archiv': did you mean 'Archive'"):
        find(ALL, "Archiv")
    with pytest.raises(errors.MailboxNotFoundError, match="no mailbox 'F77'"):
        find(ALL, "F77")


def test_an_ambiguous_reference_is_rejected() -> None:
    """If several mailboxes match, the error lists their ids instead of choosing one."""
    with pytest.raises(errors.BadFieldError, match=r"Work \(F7\) or work \(F8\): give the id"):
        find(ALL, "WORK")
    with pytest.raises(errors.BadFieldError, match="give the id"):
        find([*ALL, Mailbox(id="Fa", name="F2")], "F2")
