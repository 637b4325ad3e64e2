"""Fuzz tests: no script or message makes the interpreter raise anything but a ScriptError.

`make fuzz` uses more inputs than `make test`.
"""

import random
import re
from collections import Counter

import pytest
from tests.compat.sieve import site
from tests.compat.sieve.generator import EXTENSIONS, generate_case
from tests.compat.sieve.interpreter import build_context
from tests.compat.sieve.samples import load_samples

import fuzzing
from mailraft import sieve

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(0 if fuzzing.get_input_count() > fuzzing.INPUTS_DEFAULT else 120),
]

SAMPLES = [sample for sample in load_samples() if len(sample.raw) < 20_000]
CASES = [generate_case(seed, SAMPLES) for seed in range(100)]
TOKEN = re.compile(rb'"(?:[^"\\]|\\.)*"|:?\w+|\S')
STRINGS = (
    *(b"", b"${1}", b"${a}${a}${trace}", b"${99}", b"${a.b}", b"${hex:00 0d 0a ff}", b"\xff\xc3"),
    *(b"${unicode:d800}", b"a\r\nBcc: b", b"(", b"[[:a", b"(a{99}){99}", b"\\\\", b"*?" * 50),
    *(b"9" * 5_000, b"+9999", b"<@>", "İß\U0010ffff".encode()),
)
NUMBERS = (b"0", b"4294967296", b"18446744073709551615", b"99999999999G")


def check(source: bytes, raw: bytes) -> str:
    """Compile and run a script, check what is promised about errors, and return the status."""
    try:
        script = sieve.compile_script(source, "fuzz")
    except sieve.ScriptError as error:
        check_error(error)
        return "refused"
    context = build_context(CASES[0].envelope, {site.INCLUDED: script})
    result = sieve.run([script], sieve.Message.from_bytes(raw), context)
    if result.error is None:
        return "succeeded"
    check_error(result.error)
    assert result.actions == (sieve.Store("INBOX"),)
    return "failed"


def check_error(error: sieve.ScriptError) -> None:
    """Check that an error is one printable line with a position and a cause."""
    assert min(error.line, error.column, len(error.cause)) > 0
    assert str(error).isprintable()


def mutate_tokens(rng: random.Random, source: bytes) -> bytes:
    """Replace tokens after the `require` command, mostly such that the script still parses."""
    for _ in range(rng.randint(1, 3)):
        tokens = list(TOKEN.finditer(source, source.index(b";") + 1))
        token = rng.choice(tokens)
        if token[0].startswith(b'"'):
            replacement = b'"%b"' % rng.choice(STRINGS)
        elif token[0].isdigit():
            replacement = rng.choice(NUMBERS)
        elif rng.random() < 0.3:
            replacement = rng.choice(tokens)[0]
        else:
            continue
        source = source[: token.start()] + replacement + source[token.end() :]
    return source


def test_generator_covers_every_capability() -> None:
    """The generated scripts require every extension that the interpreter offers."""
    always_available = {"comparator-i;octet", "comparator-i;ascii-casemap"}
    assert {*EXTENSIONS, *always_available} == set(sieve.CAPABILITIES)


def test_damaged_scripts_and_messages() -> None:
    """A script is refused with a position, or runs; if it then fails, the message is kept."""
    sources = [case.to_job().scripts[0].encode() for case in CASES]
    messages = [sample.raw for sample in SAMPLES]
    statuses = Counter[str]()
    for number in range(fuzzing.get_input_count() // 5):
        seed = f"{fuzzing.get_seed()}:{number}"
        rng = random.Random(seed)
        if number % 3:
            source = mutate_tokens(rng, rng.choice(sources))
        else:
            source = fuzzing.mutate_bytes(rng, sources)
        try:
            statuses[check(source, fuzzing.mutate_bytes(rng, messages))] += 1
        except Exception as error:
            error.add_note(f"seed {seed}, script {source[:4_000]!r}")
            raise
    print(f"seed {fuzzing.get_seed()}: {dict(statuses)}")
    assert set(statuses) == {"refused", "succeeded", "failed"}
