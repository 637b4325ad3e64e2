"""Tests that long lists of keys work on large messages, and match what a direct search matches."""

import json
import random

import pytest

from mailraft.sieve import (
    Context,
    Limits,
    Message,
    ScriptError,
    literal_search,
    matching,
    posix_regex,
    regex_analysis,
    run,
)
from sieve_scripts import compile_with_all, evaluate, quote, run_scripts

PHRASES = [f"unwanted phrase {number} here" for number in range(300)]
TEXT = (
    b"Content-Type: text/plain; charset=utf-8\r\n\r\n" + "A wanted phrase é.\r\n".encode() * 180_000
)
KEYS = {
    ":contains": PHRASES,
    ":matches": [f"*{each.replace(' ', '*', 1)}*" for each in PHRASES],
    ":regex": [".*" + each.replace(" ", "[[:space:]]+", 1) + ".*" for each in PHRASES],
}


@pytest.mark.parametrize("transform", [":raw", ":text", ':content "text"'])
@pytest.mark.parametrize("match_type", KEYS)
def test_a_word_list_stays_within_the_limits_on_a_large_body(transform, match_type):
    """One list and as many separate tests, with header edits between them, read the body once."""
    keys, test = KEYS[match_type], f"body {transform} {match_type}"
    rules = "".join(f'if {test} {quote(key)} {{ stop; }} addheader "a" "b";' for key in keys[:-1])
    assert not evaluate(f"{test} {json.dumps(keys)}", message=TEXT)
    assert evaluate(f"{test} {quote(keys[-1])}", rules, message=TEXT + PHRASES[-1].upper().encode())


@pytest.mark.parametrize("pattern", [r"\b({})\b", ".*({}).*"])
def test_a_word_list_can_be_one_regular_expression(pattern):
    """A long alternation is searched in windows, so its size does not make the script fail."""
    test = "body :raw :regex " + quote(pattern.format("|".join(PHRASES).replace(" ", r"\s+")))
    assert not evaluate(test, message=TEXT)
    assert evaluate(test, message=TEXT + b"unwanted\r\nphrase 299 here")


@pytest.mark.parametrize("match_type", [":is", *KEYS])
def test_a_long_list_is_compared_with_many_addresses(match_type):
    """The cost is the sum of the keys and the values, not their product."""
    message = b"To: " + b",\r\n ".join(b"u%d@example.org" % n for n in range(3_000)) + b"\r\n\r\n"
    keys = [f"other{number}@example.org" for number in range(500)]
    rules = "".join(f'if address {match_type} "to" "{key}" {{ stop; }}' for key in keys)
    test = f'address {match_type} "to" {json.dumps([*keys, "u2999@example.org"])}'
    assert evaluate(test, rules, message=message)


def test_the_cpu_limit_interrupts_a_slow_regular_expression():
    """The clock is read between the windows of a search, and other long searches are refused."""
    message = b"\r\n" + b"ab" * 200_000 + b"c"
    readings = []
    for pattern, cause in (("a[ab]{1000}bc", "CPU time"), ("a.*a[ab]{1000}bc", "too complex")):
        result = run_scripts(
            f'if body :raw :regex "{pattern}" {{ discard; }}',
            message=message,
            cpu_clock=lambda: readings.append(0) or len(readings),
            limits=Limits(max_cpu_time_s=20),
        )
        assert cause in str(result.error)


def generate_regex(rng, depth=0):
    """Return a random expression over a small alphabet."""
    atoms = [
        "a",
        "b",
        "A",
        "ab",
        "é",
        " ",
        ".",
        "[ab]",
        "[^a]",
        r"\w",
        r"\s",
        r"\.",
        r"\b",
        "^",
        "$",
    ]
    pieces = []
    for _ in range(rng.randint(1, 4)):
        is_group = depth < 2 and rng.random() < 0.2
        pieces.append(f"({generate_regex(rng, depth + 1)})" if is_group else rng.choice(atoms))
        pieces.append(
            rng.choice([""] * 12 + ["*", "+", "?", "{2}", "{0,2}", "{2,}", "|", "{", ".*"])
        )
    return "".join(pieces)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_shortcuts_do_not_change_any_result(seed, monkeypatch):
    """With tiny windows, random keys match and capture exactly as they do without any shortcut."""
    rng = random.Random(seed)
    cases = []
    for _ in range(300):
        texts = ["".join(rng.choices("aabbAB é.", k=rng.randint(0, 200))) for _ in range(2)]
        raw = f"A: {texts[0]}\r\nA: {texts[1]}\r\n\r\n{texts[0]}".encode()
        match_type = rng.choice([":regex", ":regex", ":regex", ":matches", ":contains"])
        keys = [
            generate_regex(rng)
            if match_type == ":regex"
            else "".join(rng.choices("abAé *?"[: 7 if match_type == ":matches" else 5], k=5))
            for _ in range(2)
        ]
        keys = [f"*{key}*" for key in keys] if match_type == ":matches" else keys
        tags = f'{match_type} :comparator "{rng.choice(["i;octet", "i;ascii-casemap"])}"'
        listed = ", ".join(map(quote, keys))
        source = f"""if body :raw {tags} [{listed}] {{ addflag "found"; }}
            if header {tags} "a" [{listed}] {{
            set :encodeurl "a" "${{0}}|${{1}}"; fileinto "${{a}}"; }}"""
        cases.append((source, raw))

    def run_cases():
        posix_regex._get_cache_entry.cache_clear()
        for source, raw in cases:
            try:
                result = run([compile_with_all(source)], Message.from_bytes(raw), Context())
            except ScriptError:
                yield None
            else:
                yield result.actions, str(result.error)
        posix_regex._get_cache_entry.cache_clear()

    with monkeypatch.context() as patch:
        patch.setattr(posix_regex, "analyze_regex", lambda _: regex_analysis.RegexTraits())
        expected = list(run_cases())
    monkeypatch.setattr(matching, "_SHORT_VALUES_MAX_STEPS", 0)
    monkeypatch.setattr(matching, "_DIRECT_SEARCH_MAX_STEPS", 0)
    monkeypatch.setattr(literal_search, "_WINDOW_CHARS", 7)
    monkeypatch.setattr(literal_search, "_AUTOMATON_MAX_CHARS", 7)
    monkeypatch.setattr(posix_regex, "_WINDOW_VISITS", 64)
    monkeypatch.setattr(posix_regex, "RUN_CHARS", 4)
    monkeypatch.setattr(regex_analysis, "RUN_CHARS", 4)
    for case, result, wanted in zip(cases, run_cases(), expected, strict=True):
        assert result == wanted, case
