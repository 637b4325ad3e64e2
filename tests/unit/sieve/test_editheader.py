"""The extension editheader (RFC 5293) edits whole fields, and never the protected ones."""

import pytest

from mailraft.sieve import (
    Context,
    Message,
    ScriptError,
    Settings,
    Store,
    compile_script,
    run,
)

REQUIRE = 'require ["editheader", "variables", "fileinto", "encoded-character"];'
HEADER = b"X: one\r\nSubject: s\r\nx: =?utf-8?q?tw=C3=B6?=\r\nX: three\r\n\r\n"


def execute(source, header=HEADER, **settings):
    """Run a script on a message with this header."""
    message = Message.from_bytes(header + b"X: body\r\n")
    return run([compile_script(REQUIRE + source)], message, Context(settings=Settings(**settings)))


def edit(source, header=HEADER, **settings):
    """Return the header of the first action of a script that succeeds."""
    result = execute(source, header, **settings)
    assert result.error is None
    return result.actions[0].header


@pytest.mark.parametrize(
    ("value", "written"),
    [
        ("plain text", b"plain text"),
        ("Jörg <j@example.org>", b"=?utf-8?b?SsO2cmc=?= <j@example.org>"),
        ("a\r\nBcc: b@example.org\r\n\r\nbody", b"a Bcc: b@example.org body"),
        ("a${hex:0d}Bcc: b${hex:0a}", b"a Bcc: b"),
        ("${hex:ff}", b"=?utf-8?b?77+9?="),
        ("word " * 15 + "end", b"word " * 13 + b"word\r\n word end"),
    ],
)
def test_addheader_writes_exactly_one_ascii_field(value, written):
    """Values are encoded and folded, and their line breaks cannot inject another field."""
    assert edit(f'addheader "New" "{value}";') == b"New: " + written + b"\r\n" + HEADER
    assert edit(f'addheader :last "New" "{value}";') == HEADER[:-2] + b"New: %s\r\n\r\n" % written


@pytest.mark.parametrize(
    ("arguments", "remaining"),
    [
        ('"x"', ()),
        (':index 1 "X"', ("twö", "three")),
        (':index 1 :last "X"', ("one", "twö")),
        ('"X" ["twö", "THREE"]', ("one",)),
        (':matches "X" "t*"', ("one",)),
        (':index 2 :matches "X" "t*"', ("one", "three")),
    ],
)
def test_deleteheader_removes_the_selected_fields(arguments, remaining):
    """An index is applied first, and the patterns are compared with decoded values."""
    header = Message.from_bytes(edit(f"deleteheader {arguments};")).header
    assert (header.get_values("x"), header.get_values("subject")) == (remaining, ("s",))


@pytest.mark.parametrize(
    "source",
    [
        'deleteheader :index 4 "X";',
        'deleteheader :index 1 "X" "three";',
        'addheader "X" "new"; deleteheader :index 1 "X";',
    ],
)
def test_edits_without_a_net_effect_leave_the_original_message(source):
    """Such a message can still be stored without a copy of its own."""
    assert edit(source) is None


@pytest.mark.parametrize("name", ["Received", "AUTO-SUBMITTED", "X-Sieve-Redirected-From"])
def test_the_fields_that_detect_loops_cannot_be_deleted(name):
    """The protection ignores case, and also applies to a name that is computed at run time."""
    assert edit(f'set "n" "{name}"; deleteheader "${{n}}";', f"{name}: a\r\n\r\n".encode()) is None


def test_the_administrator_can_protect_any_field_except_the_subject():
    """Forbidden edits are ignored without an error (RFC 5293 section 6)."""
    source = 'deleteheader "x"; addheader "x" "y"; deleteheader "subject"; addheader "Subject" "t";'
    names = ("X", "Subject")
    edited = edit(source, editheader_forbid_add=names, editheader_forbid_delete=names)
    assert edited == b"Subject: t\r\n" + HEADER.replace(b"Subject: s\r\n", b"")


def test_tests_and_actions_see_the_edits_that_precede_them():
    """Each action has the header as it was at that point (RFC 5293 section 7)."""
    source = """if header "new" "v" { stop; } fileinto "before"; addheader "New" "v";
        if header "new" "v" { fileinto "after"; }"""
    assert execute(source).actions == (
        Store("before"),
        Store("after", header=b"New: v\r\n" + HEADER),
    )


@pytest.mark.parametrize(
    ("name", "value", "cause"),
    [
        ("A: b\r\nC", "v", "field name .* is invalid"),
        ("", "v", "field name .* is invalid"),
        ("N" * 257, "v", "longer than 256"),
        ("A", "${hex:00}", "contains NUL"),
        ("A", "ü" * 1025, "larger than 2048 bytes"),
    ],
    ids=["injection", "empty", "long name", "NUL", "long value"],
)
def test_invalid_arguments_are_errors_and_the_original_is_kept(name, value, cause):
    """A constant fails at compile time. A variable fails at run time, which undoes all edits."""
    with pytest.raises(ScriptError, match=cause):
        compile_script(f'{REQUIRE} addheader "{name}" "{value}";')
    result = execute(f'addheader "B" "b"; addheader "${{none}}{name}" "${{none}}{value}";')
    assert result.actions == (Store("INBOX"),)
    with pytest.raises(ScriptError, match=cause):
        raise result.error


def test_the_growth_of_the_header_is_limited():
    """Many additions of an allowed size cannot produce an arbitrarily large header."""
    result = execute(f'set "v" "{"word " * 400}";' + 'addheader "A" "${v}";' * 40)
    assert "grown by more than" in str(result.error)
