"""Reads the commands and settings of docs/migrate.md."""

import re
import shlex
from pathlib import Path

GUIDE = Path(__file__).parents[3] / "docs" / "migrate.md"
EXAMPLE_USER = "anna@example.org"


def _read_section(title: str) -> str:
    sections = re.split(r"(?m)^#+ (?!Dovecot \d)", GUIDE.read_text().replace("\\\n", " "))
    [section] = [each for each in sections if each.startswith(title)]
    return section


def list_commands(title: str) -> list[str]:
    """Return the indented commands of the section whose heading begins with `title`."""
    text = re.sub(r"(?s)```.*?```", "", _read_section(title))
    return re.findall(r"(?m)^    (\S.*)", text)


def read_postfix_parameters() -> dict[str, str]:
    """Return the parameters that the guide adds to the new Postfix."""
    [command] = list_commands("1.")
    words = [each for each in shlex.split(command) if each.startswith("postfix.")]
    return dict(each.removeprefix("postfix.").split("=") for each in words)


def read_dovecot_settings(version: str) -> str:
    """Return the settings that the guide adds to the old Dovecot."""
    return re.findall(rf"(?s)```text\n(# Dovecot {version}\n.*?)```", _read_section("2."))[0]


def read_replacements(product: str) -> dict[str, str]:
    """Return what an admin of PostfixAdmin or mailcow types instead of the paths of the steps."""
    lines = re.findall(r"(?m)^\| (.*) \|$", _read_section("PostfixAdmin"))
    headings, *rows = (each.split(" | ") for each in lines)
    column = headings.index(product)
    return {row[0].strip("`"): row[column].split("`")[1] for row in rows if "`" in row[column]}
