"""Tests that the limits on time and memory also hold within a single command or test."""

import itertools
import json
import tracemalloc

import pytest

from mailraft.sieve import Context, LimitExceededError, Message, posix_regex, run
from sieve_scripts import (
    REQUIRE_ALL,
    compile_with_all,
    evaluate,
    expand,
    get_compile_error,
    run_scripts,
)

LONG_SUBJECT = b"Subject: " + b"a" * 2_000 + b"\r\n\r\n"


class SlowOperationError(Exception):
    """The interpreter has announced a slow operation."""


def refuse_slow_operation():
    """Abandon the run, as a caller on an event loop does."""
    raise SlowOperationError


@pytest.mark.parametrize("match_type", [":contains", ":matches", ':value "eq"'])
@pytest.mark.parametrize("name", ["subject", "subject${empty}"])
def test_the_cpu_limit_applies_between_the_keys_of_a_test(match_type, name):
    """With a clock that advances at each reading, a long key list exceeds the limit."""
    keys = json.dumps([f"key {number}" for number in range(500)])
    clock = itertools.count(step=0.1)
    result = run_scripts(
        f'if header {match_type} "{name}" {keys} {{ discard; }}',
        message=LONG_SUBJECT,
        cpu_clock=lambda: next(clock),
    )
    assert "CPU time" in str(result.error)


def test_a_long_key_list_is_compared_with_one_value_after_another():
    """The first value that matches sets the match variables, even if its key is the last."""
    keys = json.dumps(["t*", *(f"key {number}" for number in range(50)), "o*"])
    assert expand("${0}", f'if header :matches "received" {keys} {{ }}') == "one"
    assert not evaluate('hasflag :contains ""')  # This test has no key at all.


@pytest.mark.parametrize(
    "source",
    [
        'if header :regex "subject" "[ab]*a[ab]{1000}c" { stop; }',
        'set "a" "x{0,9}never compiled"; if header :regex "subject" "${a}" { stop; }',
        f'set "a" "{"?" * 4_000}"; if header :matches "subject" "${{a}}" {{ stop; }}',
    ],
    ids=["match", "compilation", "wildcards"],
)
def test_slow_operations_are_announced(source):
    """The caller can leave its event loop before work that the clock cannot interrupt."""
    with pytest.raises(SlowOperationError):
        run_scripts(source, message=LONG_SUBJECT, before_slow_operation=refuse_slow_operation)


def test_an_ordinary_regular_expression_is_not_announced():
    """A compiled expression on a short field stays on the event loop."""
    test = 'header :regex "x-priority" "^[0-9]{2}"'
    assert evaluate(test, before_slow_operation=refuse_slow_operation)


def test_computed_field_names_are_not_retained():
    """The message, which all recipients share, does not retain the names that a script tried."""
    name = "${a}" * 25
    tests = "".join(f'if header :is "{name}{number}" "" {{ stop; }}' for number in range(50))
    script = compile_with_all(f'set "a" "{"x" * 4_000}"; {tests}')
    message = Message.from_bytes(LONG_SUBJECT)
    tracemalloc.start()
    try:
        assert run([script], message, Context()).error is None
        retained_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert retained_bytes < 100_000
    assert message.header.get_values("SUBJECT") is message.header.get_values("Subject")


def test_the_compiler_stops_within_a_chain_of_faulty_clauses(monkeypatch):
    """Invalid expressions count toward no size limit, so the limit on errors must apply."""
    patterns = []
    translate = posix_regex._translate
    monkeypatch.setattr(posix_regex, "_translate", lambda p: translate(patterns.append(p) or p))
    chain = " els".join(['if header :regex "subject" "(" { }'] * 100)
    error = get_compile_error(REQUIRE_ALL + chain)
    assert len(patterns) == 1 + len(error.later_errors) == 20


def test_the_name_of_a_loop_is_limited():
    """A long name would make the time to compile many `break` commands quadratic."""
    error = get_compile_error(f'{REQUIRE_ALL} foreverypart :name "{"x" * 257}" {{ break; }}')
    assert isinstance(error, LimitExceededError)
