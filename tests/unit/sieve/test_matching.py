"""The comparators, the match types and the tests on headers and the envelope."""

import random
import re

import pytest

from mailraft.sieve import Envelope, LimitExceededError, Limits, Settings
from mailraft.sieve.wildcards import WildcardPattern
from sieve_scripts import REQUIRE_ALL, evaluate, expand, get_compile_error, quote, run_scripts

OCTET = ':comparator "i;octet"'
NUMERIC = ':comparator "i;ascii-numeric"'
UNICODE = ':comparator "i;unicode-casemap"'


@pytest.mark.parametrize(
    ("tags", "value", "key", "expected"),
    [
        ("", "Frop", "fROP", True),
        ("", "É", "é", False),
        ("", "ß", "SS", False),
        (OCTET, "Frop", "frop", False),
        (UNICODE, "É", "e\u0301", True),
        (":contains", "abc", "", True),
        (":contains", "abc", "BC", True),
        (":contains", "abc", "ac", False),
        (":matches", "a*c", r"a\*?", True),
        (":matches", "abc", r"a\*?", False),
        (":matches", "a\nb", "a?b", False),
        (":matches", "é", "??", True),
        (f":matches {UNICODE}", "CAFE\u0301", "caf?", True),
        (f":matches {UNICODE}", "x" * 127 + "E\u0301", "*é", True),
        (NUMERIC, "007 days", "7", True),
        (NUMERIC, "abc", "", True),
        (NUMERIC, "abc", "0", False),
        (f':value "gt" {NUMERIC}', "10", "9", True),
        (f':value "lt" {NUMERIC}', "9" * 5_000, "x", True),
        (':value "GT"', "10", "9", False),
        (':value "ge"', "Z", "b", True),
        (f':value "ge" {OCTET}', "Z", "b", False),
        (":regex", "xABCx", "a[b-d]+", True),
        (f":regex {OCTET}", "xABCx", "a[b-d]+", False),
        (":regex", "a\nb", "^b", False),
        (":regex", "a\nb", "a.*b", True),
        (":regex", "a\\", r"^a[\.]$", True),
        (":regex", "]-7", "^[]][a-][[:digit:]]$", True),
        (":regex", "a b_", r"^\w\s\<\w+\>$", True),
        (":regex", "7", r"\d", False),
        (":regex", "aa)", "^a{,2})$", True),
        (":regex", "Привет", "^П.{10}$", True),
        (":regex", "😀", "П", False),
    ],
    ids=lambda value: ascii(value)[:40],
)
def test_a_value_is_compared_with_a_key(tags, value, key, expected):
    """Constant and variable keys give the result that the comparator and match type define."""
    assert evaluate(f"string {tags} {quote(value)} {quote(key)}") is expected
    assert evaluate(f'string {tags} {quote(value)} "${{k}}"', f'set "k" {quote(key)};') is expected


@pytest.mark.parametrize(
    ("test", "cause"),
    [
        (f'string :contains {NUMERIC} "a" "b"', "does not support :contains"),
        (f'string :regex {NUMERIC} "a" "b"', "does not support :regex"),
        ('string :value "is" "a" "b"', 'unknown relation "is"'),
        ('string :comparator "${a}" "a" "b"', "cannot contain variables"),
        ('string :regex "a" "[a"', "missing ]"),
        ('string :regex "a" "(a"', "missing )"),
        ('string :regex "a" "(?i)a"', "invalid regular expression"),
        (r'string :regex "a" "(a)\\1"', "back-references are not supported"),
        ('string :regex "a" "(a{1000}){1000}"', "invalid regular expression"),
        ('address "subject" "a"', '"subject" is not a header that contains addresses'),
        ('envelope "bcc" "a"', 'unknown envelope part "bcc"'),
    ],
)
def test_an_invalid_comparison_does_not_compile(test, cause):
    """The author learns about a comparison that cannot work when the script is uploaded."""
    assert cause in get_compile_error(f"{REQUIRE_ALL} if {test} {{}}").cause


def test_the_regular_expressions_of_a_script_are_limited_in_total():
    """Short expressions with large programs cannot make compiling arbitrarily expensive."""
    source = REQUIRE_ALL + 'if string :regex "a" "a{1000}b{1000}" {}' * 300
    assert isinstance(get_compile_error(source), LimitExceededError)


def test_the_number_of_wildcards_is_limited():
    """A parsed wildcard takes far more memory than its one character of the script."""
    source = (
        REQUIRE_ALL
        + 'if string :matches "" "*" {}'
        + f'if string :matches "" "{"?" * 50_000}" {{}}'
    )
    assert "50000 wildcards" in get_compile_error(source).cause
    result = run_scripts(f'set "a" "{"*" * 4_000}"; if string :matches "" "{"${a}" * 13}" {{}}')
    assert "50000 wildcards" in result.error.cause


def test_wildcards_agree_with_a_backtracking_matcher():
    """The result and the text of each wildcard are those of a lazy regular expression."""
    seed = 5_228
    print("seed", seed)
    rng = random.Random(seed)
    translation = {"a": "a", "b": "b", "*": "(.*?)", "?": "(.)", "\\*": r"\*"}
    matched = 0
    for _ in range(400):
        tokens = rng.choices(list(translation), weights=[3, 3, 4, 2, 1], k=rng.randrange(7))
        pattern = WildcardPattern("".join(tokens))
        model = re.compile("".join(translation[token] for token in tokens))
        for _ in range(20):
            text = "".join(rng.choices("aab*", k=rng.randrange(9)))
            starts, expected = pattern.match(text, lambda _steps: None), model.fullmatch(text)
            assert (starts is None) == (expected is None), (tokens, text)
            if expected:
                matched += 1
                assert pattern.locate_wildcards(starts) == list(expected.regs[1:]), (tokens, text)
    assert matched > 500


@pytest.mark.parametrize(
    "test", [f':matches "subject" "{"*a" * 40}*b*"', ':regex "subject" "^(a+)+b"']
)
def test_patterns_that_make_other_matchers_backtrack_are_cheap(test):
    """Neither stars nor nested repetitions take exponential time."""
    message = b"Subject: " + b"a" * 20_000 + b"\r\n\r\n"
    assert not evaluate(f"header {test}", message=message, limits=Limits(max_steps=1_000))


def test_question_marks_count_against_the_step_limit():
    """The quadratic case of `:matches` ends with an error."""
    result = run_scripts(
        f'if header :matches "subject" "*{"a?" * 50}b*" {{}}',
        message=b"Subject: " + b"a" * 20_000 + b"\r\n\r\n",
        limits=Limits(max_steps=10_000),
    )
    assert isinstance(result.error, LimitExceededError)


def test_a_regex_that_could_run_for_very_long_is_refused():
    """A match cannot be interrupted, so its worst case is checked before it starts."""
    result = run_scripts(
        f'if header :regex "subject" "{"[ab]{1000}" * 15}" {{}}',
        message=b"Subject: " + b"a" * 50_000 + b"\r\n\r\n",
    )
    assert "too complex" in result.error.cause


@pytest.mark.parametrize(
    ("tests", "expected"),
    [
        (['header :matches "subject" "[*] *f?? *"'], "[dev] Café menu|dev|Ca"),
        ([f'header :matches {UNICODE} "subject" "*CAF? *"'], "[dev] Café menu|[dev] |é"),
        (['header :regex "subject" "(x)?c(a|af..)"'], "Café||afé"),
        (['string :matches "ab" "?*"', 'string :matches "c" "?x"', 'string "a" "a"'], "ab|a|b"),
        (['string :matches "ab" "?*"', 'string :matches "c" "*"'], "c|c|"),
    ],
)
def test_match_variables_hold_the_last_successful_match(tests, expected):
    """Match variables keep the original case, and a failed match does not change them."""
    assert expand("${0}|${1}|${02}", "".join(f"if {test} {{}}" for test in tests)) == expected


@pytest.mark.parametrize(
    ("test", "expected"),
    [
        ('header "RECEIVED" ["x", "two"]', True),
        ('header :contains "missing" ""', False),
        (f'header :count "eq" {NUMERIC} ["received", "to", "missing"] "3"', True),
        (f'header :value "lt" {NUMERIC} "x-priority" "4"', True),
        ('exists ["to", "FROM"]', True),
        ('exists ["to", "missing"]', False),
        ('address "from" "ann+lists@example.org"', True),
        ('address :contains "from" "Ann Example"', False),
        ('address :domain "to" "example.net"', True),
        ('address :localpart "to" "team"', False),
        (f'address :count "eq" {NUMERIC} "to" "3"', True),
        ('address :all "cc" "nonsense"', True),
        ('address :localpart "cc" "nonsense"', False),
        ('allof (address :user "from" "ann", address :detail "from" "lists")', True),
        ('address :detail :contains "to" ""', False),
        (f'allof (header "received" "ONE", not header {OCTET} "received" "ONE")', True),
        ('allof (header :contains "from" "Ann ", not address :contains "from" "Ann ")', True),
        ('allof (environment "phase" "during", not environment :contains "x" "")', True),
    ],
)
def test_header_tests(test, expected):
    """Tests on the same field do not confuse each other through the values that they cache."""
    assert evaluate(test) is expected


def test_values_that_are_not_cached_match_too():
    """A long value, a computed header name and a full cache give the same result."""
    message = b"Subject: " + b"a" * 100_000 + b"b\r\nTo: c\r\n\r\n"
    assert evaluate('header :contains "subject" "AB"', message=message)
    assert evaluate('header "${name}" "C"', 'set "name" "To";', message=message)
    others = "".join(f'if header "x{i}" "" {{}}' for i in range(300))
    assert evaluate('header "to" "C"', others, message=message)


@pytest.mark.parametrize(
    ("envelope", "test"),
    [
        (Envelope(sender=""), 'envelope :domain "from" ""'),
        (Envelope(sender="<>"), f'envelope :count "eq" {NUMERIC} "from" "0"'),
        (Envelope(sender="<@a,@b:c@d>"), 'envelope "FROM" "c@d"'),
        (Envelope(sender='"a b"@c'), 'envelope :localpart "from" "a b"'),
        (Envelope(sender="a@@b"), 'not envelope :contains "from" ""'),
        (Envelope(recipient="a-b+c@d"), 'envelope :detail "to" "b+c"'),
        (Envelope(recipient="a@b", original_recipient="c@d"), 'envelope "to" "c@d"'),
        (Envelope(user="ann"), 'envelope "auth" "ann"'),
    ],
)
def test_envelope(envelope, test):
    """The envelope test follows RFC 5228 section 5.4, with the configured delimiters."""
    assert evaluate(test, envelope=envelope, settings=Settings(recipient_delimiter="+-"))
