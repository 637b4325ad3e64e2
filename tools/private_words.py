"""Reject words that this project once used in a private sense and that have a standard term.

Only words without an ordinary use in a mail store are listed. Names that a release fixed, such as
protobuf fields and metrics, are accepted where they are written as names.
"""

import re
import subprocess
import sys
from collections.abc import Collection, Iterator
from pathlib import Path

ROOT = Path(__file__).parent.parent

STANDARD_TERMS = {
    r"amnesi(?:a|ac|c)": "rejoining",
    r"anew": "again",
    r"births?|unborn": "creation, or replica metadata",
    r"chores?|upkeep": "maintenance task",
    r"doors?": "listener, or protocol server",
    r"fates?": "outcome",
    r"(?:gives?|giving|gave|given) way": "yield",
    r"heirs?": "transfer target",
    r"lanes?": "batch queue",
    r"mail programs?": "mail client",
    r"patience": "timeout, or hedge delay",
    r"rooms?": "package, component, capacity, or free space",
    r"surroundings": "environment, or clock",
}
_PATTERNS = {
    re.compile(rf"\b(?:{pattern})\b", re.IGNORECASE): term
    for pattern, term in STANDARD_TERMS.items()
}
_ANY_PATTERN = re.compile("|".join(STANDARD_TERMS).replace(" ", "[ _]?"), re.IGNORECASE)
_WORD_BOUNDARY = re.compile(r"_|(?<=[a-z])(?=[A-Z])")
# A label in a legend, in a label set, or in the `by` clause of a query follows this text.
_PROMETHEUS_LABEL_START = re.compile(r"(?:\{|\bby \([\w, ]*)$")

# Ends a line that must contain such a word, for example because the word is stored on disk.
EXEMPTION = "private-word: fixed"

_CHECKED_FILES = ("*.py", "*.md", "*.proto", "*.h", "*.cpp", "*.toml", "*.yml", "*.yaml", "*.mk")
_OTHER_CHECKED_FILES = ("Makefile", ".ci", "deploy", "tests/sim/testdata")
_EXCLUDED_FILES = (
    "*_pb2*",
    "wire/moved_modules.py",
    "tools/private_words.py",
    "tests/unit/project/test_private_words.py",
)


def read_released_names() -> set[str]:
    """Return the protobuf names, flags, settings and metrics, which cannot be renamed."""
    paths = [*(ROOT / "proto").rglob("*.proto"), *(ROOT / "tests/data/offered").glob("*.txt")]
    text = "\n".join(path.read_text("utf-8") for path in paths)
    return set(re.findall(r"\w+", re.sub(r"//.*", "", text)))


def find_private_words(text: str, released_names: Collection[str]) -> Iterator[tuple[int, str]]:
    """Yield a line number and a message for each private word, in prose or in a name."""

    def split_into_words(match: re.Match[str]) -> str:
        words = _WORD_BOUNDARY.sub(" ", match[0])
        before, after = match.string[: match.start()], match.string[match.end() :]
        is_name = (
            words != match[0]
            or before.endswith((".", '"', "'"))
            or _PROMETHEUS_LABEL_START.search(before)
            or before.count("`") % 2 == 1
            or after.startswith(("=", " = ", " {"))
        )
        return "-" if is_name and match[0] in released_names else words

    for number, line in enumerate(text.splitlines(), 1):
        if _ANY_PATTERN.search(line) and EXEMPTION not in line:
            words = re.sub(r"\w+", split_into_words, line)
            for pattern, term in _PATTERNS.items():
                if match := pattern.search(words):
                    yield number, f'instead of "{match[0]}", write: {term}'


def main() -> int:
    """Check all tracked text, and return 1 if it contains a private word."""
    pathspecs = [*_CHECKED_FILES, *_OTHER_CHECKED_FILES, *(f":!{each}" for each in _EXCLUDED_FILES)]
    listing = subprocess.run(
        ["git", "ls-files", "-z", *pathspecs], cwd=ROOT, capture_output=True, text=True, check=True
    )
    released_names = read_released_names()
    findings = [
        f"{path}:{number}: {message}"
        for path in listing.stdout.split("\0")
        if (ROOT / path).is_file()
        for number, message in find_private_words((ROOT / path).read_text("utf-8"), released_names)
    ]
    for finding in findings:
        print(finding)
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main())
