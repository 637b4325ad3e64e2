"""Sieve variables (RFC 5229) and included scripts (RFC 6609)."""

import pytest

from mailraft.sieve import LimitExceededError, Limits, ScriptError, Store, check_includes
from sieve_scripts import (
    KEEP,
    REQUIRE_ALL,
    compile_with_all,
    expand,
    get_actions,
    get_compile_error,
    quote,
    run_scripts,
)


def make_loader(**sources):
    """Return a lookup for personal scripts. A name that starts with "global_" is a global one."""
    scripts = {name: compile_with_all(source, name) for name, source in sources.items()}
    return lambda name, is_global: scripts.get(f"global_{name}" if is_global else name)


def test_match_before_ihave_sets_variables():
    """Tests are evaluated from left to right, even if `ihave` is true (RFC 5463 section 4)."""
    assert expand("${1}", 'if anyof (string :matches "abc" "a*", ihave "fileinto") {}') == "bc"


def test_references_are_expanded_once():
    """Unknown variables are empty, invalid references stay, and values are not expanded again."""
    before = 'set "dollar" "$"; set "A" "${dollar}{b}"; set "b" "x";'
    assert expand("${a}|${none}|${}|${b.}|${x${B}}|${9}", before) == "${b}||${}|${b.}|${xx}|"


@pytest.mark.parametrize(
    ("modifiers", "value", "expected"),
    [
        (":upperfirst :lower", "hELLO É", "Hello É"),
        (":upper :lowerfirst", "hello é", "hELLO é"),
        (":length", "é😀", "2"),
        (":length :quotewildcard", "a*?\\", "7"),
        (":quoteregex", "a.b|", r"a\.b\|"),
        ("", "a" + "é" * 10, "a" + "é" * 5),
        (":quotewildcard", "a" + "*" * 10, "a" + r"\*" * 5),
    ],
)
def test_modifiers_and_truncation(modifiers, value, expected):
    """Modifiers apply by precedence, and truncation splits neither a character nor an escape."""
    before = f'set {modifiers} "v" {quote(value)};'
    assert expand("${v}", before, limits=Limits(max_variable_bytes=12)) == expected


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ('set "1" "";', "read-only"),
        ('set "a-b" "";', "not a valid variable name"),
        ('set "${a}" "";', "cannot contain variables"),
        ('set :lower :upper "a" "";', "exclude each other"),
        ('set "a" "${x.y}";', 'unknown variable namespace "x"'),
        ('set "a" "${33}";', "exceeds the highest index"),
        ('set "a" "${' + "9" * 5_000 + '}";', "exceeds the highest index"),
        ('set "global.a.b" "";', "not a valid name for a global variable"),
        ('set "a" ""; global "a";', "used before it was declared global"),
        ("".join(f'set "v{i}" "";' for i in range(256)), "more than 255 variables"),
        ('include "../a";', "not a valid script name"),
        ('include "${a}";', "cannot contain variables"),
    ],
    ids=lambda value: value[:30],
)
def test_invalid_names_do_not_compile(source, cause):
    """Names of variables and scripts are checked at compile time."""
    assert cause in get_compile_error(REQUIRE_ALL + source).cause


def test_expansion_is_limited():
    """A short script cannot allocate much memory by repeating a variable."""
    result = run_scripts(f'set "a" "{"x" * 4_000}"; set "b" "{"${a}" * 300}";')
    assert "expands to more than" in result.error.cause


def test_global_variables_are_limited():
    """The limit also applies to variables that are named only through the namespace."""
    result = run_scripts("".join(f'set "global.v{i}" "";' for i in range(256)))
    assert isinstance(result.error, LimitExceededError)


def test_only_global_variables_are_shared():
    """An included script has its own variables and match variables."""
    load = make_loader(a='set "global.g" "<${v}${1}>"; set "v" "a"; if string :matches "a" "*" {}')
    before = 'global "g"; set "v" "v"; if string :matches "m" "*" {} include "a";'
    assert expand("${g}${v}${1}", before, load_script=load) == "<>vm"


def test_return_and_stop():
    """`return` ends the included script, and `stop` also ends those that included it."""
    load = make_loader(a='fileinto "a"; return; fileinto "x";', global_a='fileinto "g"; stop;')
    source = 'include "a"; include :optional "none"; include :global "a"; fileinto "x";'
    assert get_actions(source, load_script=load) == [Store("a"), Store("g")]


def test_once():
    """`:once` skips a script that has run or is running."""
    load = make_loader(a='set "global.n" "${global.n}a"; include :once "a";')
    before = 'include :once "a"; include :once "a"; include "a";'
    assert expand("${global.n}", before, load_script=load) == "aa"


@pytest.mark.parametrize(
    ("name", "location"),
    [
        ("none", 'script1: line 2, column 1: the personal script "none" does not exist'),
        ("a", 'b: line 3, column 1: the personal script "a" includes itself'),
    ],
)
def test_an_include_error_names_the_script_that_failed(name, location):
    """A missing or recursive script is a run-time error, and the message is kept."""
    load = make_loader(a='include "b";', b='discard;\n\ninclude "a";')
    result = run_scripts(f'\ninclude "{name}";', load_script=load)
    assert str(result.error) == location
    assert result.actions == (KEEP,)


def test_the_deepest_scripts_fit_in_the_stack():
    """All nesting limits can be reached at once, and one more level of `include` is an error."""

    def nest(body):
        return "if size :over 1 {" * 31 + body + "}" * 31

    innermost = "if " + "anyof (size :under 1, " * 31 + 'header :matches "to" "*"' + ")" * 31
    load = make_loader(
        **{f"s{i}": nest(f'if size :over 1 {{ include "s{i + 1}"; }}') for i in range(9)},
        s9=nest(innermost + "{ discard; }"),
    )
    assert get_actions(nest('include "s1";'), load_script=load) == []
    assert "nested more than 10" in run_scripts('include "s0";', load_script=load).error.cause


def test_includes_cannot_multiply_the_work():
    """Both the number of inclusions and the commands that they execute are limited."""
    load = make_loader(a='include "b";' * 20, b="discard;" * 100)
    result = run_scripts('include "a";' * 20, load_script=load)
    assert "255 included scripts" in result.error.cause
    result = run_scripts('include "a";', load_script=load, limits=Limits(max_steps=1_000))
    assert "1000 steps" in result.error.cause


def test_includes_can_be_checked_without_a_message():
    """The check finds faults in every branch, and counts a script once however often it is used."""
    load = make_loader(a='include "b";' * 300, b='include :once "a";', c='\ninclude "c";')
    check_includes(compile_with_all('include "a"; include :optional "none";'), load)
    for name, error in [("none", "main: line 1, .* does not exist"), ("c", "c: line 2, .* itself")]:
        with pytest.raises(ScriptError, match=error):
            check_includes(compile_with_all(f'if size :under 1 {{ include "{name}"; }}'), load)
