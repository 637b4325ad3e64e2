"""Runs Pigeonhole's test suite: python -m tests.compat.sieve.svtest.run CHECKOUT [PATTERN]."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.compat.sieve.svtest.commands import define_extension
from tests.compat.sieve.svtest.exclusions import find_exclusion, remove_error_assertions
from tests.compat.sieve.svtest.session import CaseFailedError, Session

from mailraft.sieve.compiler import Compiler
from mailraft.sieve.definitions import Extension
from mailraft.sieve.errors import ScriptError
from mailraft.sieve.parser import parse
from mailraft.sieve.runtime import StopExecution
from mailraft.sieve.syntax import CommandNode

REQUIRED_SHARE = 0.98


@dataclass(frozen=True)
class Verdict:
    """The result of one case. It has passed if it has neither an exclusion nor a failure."""

    name: str
    exclusion: str = ""
    failure: str = ""
    is_shortened: bool = False


def run_file(path: Path, relative: Path) -> Iterator[Verdict]:
    """Run the cases of one file in order, since they share the message and the variables.

    Each case is compiled separately, so that a compile error fails only its own case.
    """
    nodes = parse(path.read_bytes().decode(errors="surrogateescape"))
    session = Session(path.parent)
    session.add_extension(define_extension(session))
    session.add_extension(Extension("vnd.dovecot.debug"))  # One file requires it without using it.
    declarations = [node for node in nodes if node.name in ("require", "global")]

    def execute(commands: list[CommandNode]) -> str:
        try:
            compiler = Compiler(path.name, session.extensions)
            compiler.compile_script([*declarations, *commands]).body(session.runtime)
        except (CaseFailedError, ScriptError) as error:
            return " ".join(str(error).split()) or "test_fail"
        except StopExecution:
            pass
        return ""

    setup: list[CommandNode] = []
    for node in nodes:
        if node.name != "test":
            setup += [] if node in declarations else [node]
            continue
        name = f"{relative}:{node.position.line} {node.arguments[0].values[0]!r}"
        if exclusion := find_exclusion(path, relative, node):
            yield Verdict(name, exclusion)
            continue
        case = remove_error_assertions(node)
        failure = execute(setup) or execute(case.block)
        yield Verdict(name, failure=failure, is_shortened=case != node)
        setup = []


def main() -> int:
    """Print the counts and the failures. Return 0 if enough of the applicable cases pass."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout", type=Path, help="a checkout of dovecot/pigeonhole")
    parser.add_argument("pattern", nargs="?", default="", help="run only the paths with this text")
    parser.add_argument("--verbose", action="store_true", help="also name the excluded cases")
    options = parser.parse_args()
    root = options.checkout / "tests"
    verdicts: list[Verdict] = []
    for path in sorted({*root.rglob("*.svtest"), *root.rglob("*.svtest.in")}):
        relative = path.relative_to(root)
        if options.pattern in str(relative) and not path.with_name(f"{path.name}.in").exists():
            verdicts += run_file(path, relative)
    applicable = [verdict for verdict in verdicts if not verdict.exclusion]
    if not applicable:
        parser.error(f"there are no applicable cases in {root}")
    for verdict in verdicts:
        if verdict.failure:
            print(f"FAILED {verdict.name}: {verdict.failure}")
        elif verdict.exclusion and options.verbose:
            print(f"excluded {verdict.name}: {verdict.exclusion}")
    print(f"{len(verdicts)} cases, {len(verdicts) - len(applicable)} excluded:")
    for reason, count in sorted(Counter(v.exclusion for v in verdicts if v.exclusion).items()):
        print(f"{count:5} {reason}")
    passed = sum(not verdict.failure for verdict in applicable)
    share, shortened = passed / len(applicable), sum(v.is_shortened for v in applicable)
    print(f"{shortened} cases ran without their assertions on the number and wording of errors")
    print(f"{passed} of {len(applicable)} passed ({share:.1%}), {len(applicable) - passed} failed")
    return 0 if share >= REQUIRED_SHARE else 1


if __name__ == "__main__":
    sys.exit(main())
