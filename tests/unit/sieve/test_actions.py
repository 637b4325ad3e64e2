"""The actions of Sieve scripts: duplicates, conflicts, flags, limits and sequences of scripts."""

import itertools

import pytest

from mailraft.sieve import (
    LimitExceededError,
    Limits,
    MailboxInfo,
    Redirect,
    Reject,
    Store,
    Vacation,
)
from sieve_scripts import KEEP, REQUIRE_ALL, evaluate, get_actions, get_compile_error, run_scripts


@pytest.mark.parametrize(
    ("source", "actions"),
    [
        ("", [KEEP]),
        ("discard;", []),
        ("keep; discard;", [KEEP]),
        ('fileinto "a"; fileinto "A"; fileinto "a";', [Store("a"), Store("A")]),
        ('fileinto "inbox"; keep; keep; fileinto "Inbox/a";', [KEEP, Store("INBOX/a")]),
        ('fileinto :copy "a"; redirect :copy "a@b";', [Store("a"), Redirect("a@b"), KEEP]),
        ('fileinto :copy "a"; fileinto "a";', [Store("a")]),
        ('fileinto :create "a"; fileinto "a";', [Store("a", create=True)]),
        (
            r'fileinto :specialuse "\\Junk" "a"; fileinto :mailboxid "M1" "a";',
            [Store("a", special_use="\\Junk"), Store("a", mailbox_id="M1")],
        ),
        (r'redirect "Ann <\"a\" @ b>"; redirect "a@B";', [Redirect("a@b")]),
        (r'redirect "\"a b\"@c (comment)";', [Redirect('"a b"@c')]),
        ('reject "no"; discard;', [Reject("no")]),
        ('ereject "no";', [Reject("no", in_protocol=True)]),
    ],
)
def test_actions_are_listed_once(source, actions):
    """Duplicates are merged, and the implicit keep applies unless an action cancels it."""
    assert get_actions(source) == actions


@pytest.mark.parametrize(
    ("source", "flags"),
    [
        (r'addflag "\\seen a"; addflag ["A", "", " b  c "]; removeflag "B";', ("\\Seen", "a", "c")),
        (r'addflag "a"; setflag "b \\Recent \\x c) é";', ("b",)),
        ('addflag "a"; keep; addflag "b";', ("a",)),
        ('addflag "a"; keep :flags "b";', ("b",)),
        ('addflag "v" "a"; addflag "v" "b"; keep :flags "${v}";', ("a", "b")),
        ('keep :flags "a"; fileinto :flags "b" "INBOX";', ("b",)),
        ('keep :flags "a"; fileinto :flags "b" "INBOX"; keep :flags "c";', ("c",)),
        ('fileinto :flags "a" "INBOX"; keep :flags "b"; fileinto :flags "c" "INBOX";', ("c",)),
        ('fileinto :copy :flags "a" "INBOX";', ("a",)),
    ],
)
def test_flags(source, flags):
    """A message gets the valid flags of the last command that stores it (RFC 5232)."""
    assert get_actions(source) == [Store("INBOX", flags)]


def test_hasflag():
    """The test compares single flags, of the internal variable or of named variables."""
    before = 'addflag "a b"; set "v" "c C d";'
    assert evaluate('allof (hasflag "x B", not hasflag "c", hasflag ["w", "v"] "d")', before)
    assert evaluate('hasflag :count "eq" "v" "2"', before)


def test_a_long_flag_list_loses_only_whole_flags():
    """Truncating the list never creates a keyword that the script did not name."""
    actions = get_actions('addflag "aaaa bbbb cccc";', limits=Limits(max_variable_bytes=12))
    assert actions == [Store("INBOX", ("aaaa", "bbbb"))]


@pytest.mark.parametrize(
    "other", ["keep;", 'fileinto "a";', 'redirect :copy "a@b";', 'reject "b";', 'ereject "b";']
)
def test_reject_conflicts_with_delivery(other):
    """A conflict in either order is an error at the second command, and the message is kept."""
    for commands in itertools.permutations(['reject "a";', other]):
        result = run_scripts("\n".join(commands))
        assert result.actions == (KEEP,)
        assert (result.error.script_name, result.error.line) == ("script1", 2)


@pytest.mark.parametrize(
    "address",
    [
        "a@b\r\nBcc: c@d",
        '\\"a\r\nb\\"@c',
        "a@b, c@d",
        "<>",
        "a@b\u2603",
        "a@${hex:00}",
        "a" * 300 + "@b",
    ],
    ids=lambda address: ascii(address)[:20],
)
def test_an_invalid_redirect_address_is_an_error(address):
    """No address that could change an SMTP command or a header leaves the interpreter."""
    assert "address" in get_compile_error(f'{REQUIRE_ALL} redirect "{address}";').cause
    result = run_scripts(f'set "a" "{address}"; redirect "${{a}}";')
    assert "address" in result.error.cause
    assert result.actions == (KEEP,)


def test_invalid_mailbox_arguments_are_errors():
    """A mailbox name must be UTF-8, and a special-use attribute must be well-formed."""
    assert "UTF-8" in run_scripts('set "a" "${hex:ff}"; fileinto "${a}";').error.cause
    source = f'{REQUIRE_ALL} fileinto :specialuse "Junk" "a";'
    assert "not a special-use attribute" in get_compile_error(source).cause


@pytest.mark.parametrize(
    ("test", "expected"),
    [
        ('mailboxexists ["inbox", "Spam"]', True),
        ('mailboxexists ["INBOX", "spam"]', False),
        ('mailboxidexists "M2"', True),
        ('mailboxidexists ["M2", "M3"]', False),
        (r'specialuse_exists "\\junk"', True),
        (r'specialuse_exists ["\\Junk", "\\Sent"]', False),
        (r'specialuse_exists "Spam" "\\Junk"', True),
        (r'specialuse_exists "INBOX" "\\Junk"', False),
    ],
)
def test_mailbox_tests(test, expected):
    """A test succeeds only if everything that it names exists."""
    mailboxes = [MailboxInfo("INBOX", "M1"), MailboxInfo("Spam", "M2", ("\\Junk",))]
    assert evaluate(test, list_mailboxes=lambda: mailboxes) is expected


@pytest.mark.parametrize(
    ("sources", "actions"),
    [
        ([], [KEEP]),
        (["", 'fileinto "a";', 'fileinto "b";'], [Store("a")]),
        (["keep;", 'fileinto "a";'], [Store("a")]),
        (["keep; stop;", "discard;"], []),
        (['fileinto "INBOX";', 'fileinto "a";'], [KEEP]),
        (['fileinto "a"; keep;', 'fileinto :copy "a";', ""], [Store("a"), KEEP]),
        (["keep;", 'reject "no";'], [Reject("no")]),
        (['fileinto :copy "a";', 'reject "no";'], [Store("a"), Reject("no")]),
        (['vacation :handle "h" :days 1 "a";', 'reject "no";'], [Vacation("a", "h", 86_400)]),
        (['addflag "a";', 'fileinto "b";'], [Store("b", ("a",))]),
        (['global "g"; set "g" "1"; set "v" "2";', 'fileinto "a${global.g}${v}";'], [Store("a")]),
    ],
)
def test_a_sequence_continues_while_the_message_is_kept(sources, actions):
    """Scripts before and after the user's work as they do in Pigeonhole."""
    assert get_actions(*sources) == actions


def test_keep_uses_the_default_mailbox():
    """The caller can direct keeps elsewhere without changing the meaning of `fileinto`."""
    assert get_actions('fileinto :copy "INBOX";', default_mailbox="a") == [KEEP, Store("a")]


def test_a_failed_script_loses_only_its_own_actions():
    """The message is kept, earlier scripts still count, and later ones do not run."""
    result = run_scripts(
        'fileinto :copy "a";', 'addflag "f"; redirect "a@b"; error "x";', 'fileinto "c";'
    )
    assert result.actions == (Store("a"), KEEP)
    assert result.error.script_name == "script2"


@pytest.mark.parametrize(
    ("command", "limits"),
    [
        ('redirect :copy "{}@b";', Limits(max_redirects=2)),
        ('fileinto :copy "{}";', Limits(max_actions=2)),
    ],
)
def test_actions_are_limited_for_the_whole_sequence(command, limits):
    """Distinct actions count against the limits, and duplicates do not."""
    assert len(get_actions(*map(command.format, "aba"), limits=limits)) == 3
    result = run_scripts(*map(command.format, "abc"), limits=limits)
    assert isinstance(result.error, LimitExceededError)
    assert result.actions[2:] == (KEEP,)


def test_cpu_time_is_limited():
    """A script ends at the first check after its CPU time has run out."""
    source = 'if header "to" "a" {}' * 1_000 + "discard;"
    result = run_scripts(source, cpu_clock=itertools.count(0, 0.4).__next__)
    assert result.error.cause == "the limit of 1 s of CPU time is exceeded"
    assert result.actions == (KEEP,)


def test_the_exception_of_a_lookup_passes_through():
    """The caller can fetch missing data and run the scripts again."""

    def list_mailboxes():
        raise KeyError("not fetched")

    with pytest.raises(KeyError, match="not fetched"):
        run_scripts('if mailboxexists "a" {}', list_mailboxes=list_mailboxes)
    assert get_actions('fileinto "a";', list_mailboxes=list_mailboxes) == [Store("a")]
