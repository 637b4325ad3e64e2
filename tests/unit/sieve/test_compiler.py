"""The lexer, the parser and the validation of Sieve scripts."""

import pytest

from mailraft.sieve import (
    Context,
    LimitExceededError,
    Limits,
    Message,
    Reject,
    Store,
    compile_script,
    run,
)
from sieve_scripts import (
    KEEP,
    MESSAGE,
    REQUIRE_ALL,
    compile_with_all,
    evaluate,
    get_actions,
    get_compile_error,
    run_scripts,
)


@pytest.mark.parametrize(
    ("source", "line", "column", "cause"),
    [
        ("keep", 1, 5, 'expected ";" or a block after the command "keep"'),
        ("keep\r\n  discard;", 2, 3, "a semicolon or a comma may be missing"),
        ("/* a\nb */ $", 2, 6, 'unexpected character "$"'),
        ('keep;\n redirect "a', 2, 11, "no closing quotation mark"),
        ("/* a", 1, 1, "the comment has no closing"),
        ("redirect text:\na\n", 1, 10, "no closing line"),
        ("redirect text: a\n.\n;", 1, 10, "only a comment can follow"),
        ('redirect text:\na\n.\n "é" ?', 4, 6, "unexpected character"),
        ("keep;\n# \0", 2, 3, "NUL"),
        ("if true { keep;", 1, 16, 'expected a command or "}", but found the end of the script'),
        ("if anyof (true,) {}", 1, 16, "expected a test"),
        ("if exists [] {}", 1, 12, "expected a string"),
        ("if size :over 17179869184G {}", 1, 15, "the number is greater than"),
        ("frobnicate;", 1, 1, 'unknown command "frobnicate"'),
        ('fileinto "a";', 1, 1, 'the command fileinto needs: require "fileinto"'),
        ('redirect :copy "a@b";', 1, 10, 'the tag :copy needs: require "copy"'),
        ('require ["copy", "x"];', 1, 9, 'the extension "x" is not supported'),
        ('require "";', 1, 9, "is not supported"),
        ('keep; require "copy";', 1, 7, "require must precede"),
        ("keep; else {}", 1, 7, "else must follow if or elsif"),
        ("if true {} else {} elsif true {}", 1, 20, "elsif must follow"),
        ("if true;", 1, 1, "if takes a block"),
        ("keep {}", 1, 1, "keep takes no block"),
        ("if (true) {}", 1, 1, "if takes one test"),
        ("if anyof true {}", 1, 4, "a list of tests"),
        ("if keep {}", 1, 4, "keep is a command, not a test"),
        ("true;", 1, 1, "true is a test, not a command"),
        ("if size 1 {}", 1, 4, "either :over or :under"),
        ("if size 1 :over {}", 1, 11, "must precede the positional arguments"),
        ('if header :is :is "a" "b" {}', 1, 15, "given twice"),
        ('if header :is :contains "a" "b" {}', 1, 15, "exclude each other"),
        ("if header :comparator {}", 1, 11, "a string must follow :comparator"),
        ('if header :comparator "x" "a" "b" {}', 1, 4, 'unknown comparator "x"'),
        ('if header :comparator "i;ascii-numeric" "a" "b" {}', 1, 4, "needs: require"),
        ('if header "a" {}', 1, 4, "missing its keys argument"),
        ('if header "a" 1 {}', 1, 15, "must be a string list, not a number"),
        ('redirect ["a@b"];', 1, 10, "must be a string, not a string list"),
        ('keep "a";', 1, 6, "too many arguments"),
        ('redirect "a";', 1, 1, "not a valid address"),
        ("keep" + " 1" * 33 + ";", 1, 70, "more than 32 arguments"),
        ("x" * 33 + ";", 1, 1, "longer than 32 characters"),
    ],
)
def test_an_error_names_its_line_column_and_cause(source, line, column, cause):
    """An invalid script is refused with the position and the cause of its first error."""
    error = get_compile_error(source)
    assert cause in error.cause
    assert str(error) == f"main: line {line}, column {column}: {error.cause}"


def test_every_invalid_command_is_reported():
    """The errors after the first are attached to it, up to a limit."""
    error = get_compile_error("a;\nkeep;\nif true { b; }\nc;")
    assert [each.line for each in (error, *error.later_errors)] == [1, 3, 4]
    assert len(get_compile_error("a;" * 100).later_errors) == 19


def test_an_error_is_one_short_printable_line():
    """Text from a script cannot add lines to a log or to a ManageSieve response."""
    text = str(get_compile_error(b'redirect "a\r\nb\xff' + b"c" * 5_000 + b'";'))
    assert text.isprintable()
    assert len(text) < 250


@pytest.mark.parametrize(
    ("literal", "value"),
    [
        (r'"a\"b\\c\d"', 'a"b\\cd'),
        ('"a\nb\r\nc"', "a\r\nb\r\nc"),
        ("text: # comment\n..a\n.b\n\\c\n.\n", ".a\r\n.b\r\n\\c\r\n"),
        ("TEXT:\r\n.\r\n", ""),
        ('"${hex:c3}${HEX: a9 }${unicode:1F600 41}"', "é😀A"),
        ('"${hex:400}${hex:}${unicode:x}"', "${hex:400}${hex:}${unicode:x}"),
        ('"${hex:ff}"', "\ufffd"),
    ],
)
def test_strings_are_decoded(literal, value):
    """Escapes, dot-stuffing, line ends and encoded characters follow RFC 5228 section 2.4.2."""
    assert get_actions(f"reject {literal};") == [Reject(value)]


def test_strings_are_literal_unless_extensions_are_required():
    """Without `require`, neither variables nor encoded characters are expanded."""
    script = compile_script('\ufeffREQUIRE "fileinto"; FileInto "${a}${hex:41}"; # no line end')
    result = run([script], Message.from_bytes(MESSAGE), Context())
    assert result.actions == (Store("${a}${hex:41}"),)
    script = compile_script('require ["fileinto", "encoded-character"]; fileinto "${a}${hex:41}";')
    assert run([script], Message.from_bytes(MESSAGE), Context()).actions == (Store("${a}A"),)


@pytest.mark.parametrize(
    "digits", ["D800", "110000", "3" * 5_000], ids=["surrogate", "high", "long"]
)
def test_an_invalid_encoded_character_is_an_error(digits):
    """A well-formed sequence for something that is not a character is refused."""
    source = f'{REQUIRE_ALL} reject "${{unicode:{digits}}}";'
    assert "not a valid Unicode character" in get_compile_error(source).cause


def test_size_compares_strictly():
    """A message of exactly the limit is neither over nor under it."""
    size = len(MESSAGE)
    assert not evaluate(f"anyof (size :over {size}, size :under {size})")
    assert evaluate(f"allof (size :over {size - 1}, size :under {size + 1}, size :under 1K)")


@pytest.mark.parametrize(("value", "mailbox"), [("a", "1"), ("b", "2"), ("c", "3")])
def test_exactly_one_clause_runs(value, mailbox):
    """The first clause whose test succeeds runs, and so does the command after the chain."""
    source = f"""if string "{value}" "a" {{ fileinto "1"; }} elsif false {{ fileinto "x"; }}
        elsif string "{value}" ["a", "b"] {{ fileinto "2"; }} else {{ fileinto "3"; }}
        fileinto "last"; stop; fileinto "x";"""
    assert get_actions(source) == [Store(mailbox), Store("last")]


def test_nesting_and_size_are_limited():
    """The limits apply before the recursion or the memory can grow."""
    for source in ("if true {" * 100_000, "if " + "not " * 100_000, "if " + "anyof(" * 100_000):
        assert "nested more than 32" in get_compile_error(source).cause
    limits = Limits(max_script_bytes=10)
    assert compile_script("keep; # é", limits=limits)
    assert isinstance(get_compile_error("keep; # éé", limits=limits), LimitExceededError)


def test_a_long_chain_of_clauses_needs_no_recursion():
    """An `elsif` does not count as nesting."""
    source = "if size :under 1 {}" + " elsif size :under 1 {}" * 2_000 + " else { discard; }"
    assert get_actions(source) == []


def test_ihave_guards_unknown_extensions():
    """Code behind a failed `ihave` compiles, and fails only if it is reached (RFC 5463)."""
    assert get_actions('if allof (ihave "x", x_test) { x_command; }') == [KEEP]
    assert get_actions('if not ihave "x" { stop; } x_command;') == [KEEP]
    assert run_scripts('if ihave "x" {} x_command;').error.cause == 'unknown command "x_command"'
    assert not evaluate('ihave "variables"')
    script = compile_script('require "ihave"; if ihave "fileinto" { fileinto "a"; }')
    assert script.capabilities == {"ihave", "fileinto"}
    assert 'the error "no"' in run_scripts('error "no";').error.cause


def test_probable_mistakes_are_warnings():
    """An invalid header name or flag does not prevent a script from compiling."""
    first, second = compile_with_all('\nif exists "to:" {\naddflag "\\\\Bogus"; }').warnings
    assert first.startswith('line 2, column 11: "to:" is not a valid header name')
    assert "is not a valid IMAP flag" in second
