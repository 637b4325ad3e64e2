"""Tests that the generated documentation is current and that every command has a valid example."""

import re
import shlex
import textwrap
from typing import Any

import pytest
import typer

import gen_docs
from api_groups import CORE_CALLS
from mailraft.cluster.cli import app
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.process.settings import NodeSettings, RouterSettings
from mailraft.wire.method_policies import PUBLIC_PACKAGE, load_methods

COMMANDS = {path: (command, context) for path, command, context in gen_docs.list_commands()}
INBOX_PAGE = gen_docs.DOCS / "inbox.md"
INBOX_EXAMPLE = gen_docs.DOCS.parent / "examples/go/inbox.go"
HELP_COLUMNS = 76  # A longer example would wrap in a terminal of 80 columns.
# These are the ranges of RFC 1918.
PRIVATE_ADDRESS = re.compile(r"(?<![\d.])(?:10\.\d+|172\.(?:1[6-9]|2\d|3[01])|192\.168)\.\d+\.\d+")


def test_sample_addresses_are_reserved_for_documentation() -> None:
    """A pasted example reaches no host of the reader's network. Use 192.0.2.0/24 (RFC 5737)."""
    pages = [gen_docs.DOCS.parent / "README.md", *gen_docs.DOCS.rglob("*.md")]
    texts = {str(page): page.read_text("utf-8") for page in pages}
    texts |= {path: context.get_help() for path, (_, context) in COMMANDS.items()}
    found = {name: PRIVATE_ADDRESS.findall(text) for name, text in texts.items()}
    assert not {name: addresses for name, addresses in found.items() if addresses}


def test_the_pages_are_current() -> None:
    """Regenerating the pages changes nothing, so `make docs` was run after the last change."""
    assert gen_docs.main(["--check"]) == 0, "run `make docs`"


def test_a_stale_page_is_found(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The check fails for an outdated page and prints the difference."""
    monkeypatch.setitem(
        gen_docs.PAGES, "reference/cli.md", lambda: gen_docs.render_cli_page() + "one more\n"
    )
    assert gen_docs.main(["--check"]) == 1
    assert "+one more" in capsys.readouterr().out


@pytest.mark.parametrize("path", COMMANDS)
def test_command_has_summary_and_valid_examples(path: str) -> None:
    """Every command has a summary that fits in the command list, and examples that parse."""
    command, context = COMMANDS[path]
    assert len(command.get_short_help_str()) <= HELP_COLUMNS, "shorten its first line"
    examples = gen_docs.list_examples(command)
    assert examples, f"add a paragraph to its docstring: {gen_docs.EXAMPLE}{path} ..."
    for example in examples:
        assert f"{gen_docs.EXAMPLE}{example}" in context.get_help(), "the example wraps: shorten it"
        assert example.startswith(path)
        words = shlex.split(example.removeprefix(path).partition(" > ")[0])
        command.make_context(path, words)  # This raises a usage error if the example is invalid.


def test_invalid_example_is_detected() -> None:
    """Parsing an example with a misspelled option fails, which the check of examples relies on."""
    command: Any = COMMANDS["mailraft mail list"][0]
    with pytest.raises(Exception, match="No such option"):
        command.make_context("list", ["alice", "--limt", "5"])


def test_every_command_and_exit_status_is_on_its_page() -> None:
    """The CLI reference lists every command of every group, and every exit status."""
    page = gen_docs.render_cli_page()
    root: Any = typer.main.get_command(app)
    groups = [name for name, each in root.commands.items() if hasattr(each, "commands")]
    assert groups
    for group in groups:
        for name in root.commands[group].commands:
            assert f"\n## mailraft {group} {name}\n" in page
    for status in ExitCode:
        assert f"| {int(status)} | " in page


@pytest.mark.parametrize("kind", [NodeSettings, RouterSettings])
def test_every_setting_is_on_its_page(kind: type[NodeSettings | RouterSettings]) -> None:
    """The configuration reference has each setting's type, default, variable and description."""
    # Other processes have settings of the same name with another meaning, such as zone.
    others = {"Node", "Router", "Gateway", "Web process"} - {kind.__name__.removesuffix("Settings")}
    sections = gen_docs.render_configuration_page().split("\n## ")
    page = "\n".join(each for each in sections if each.partition("\n")[0] not in others)
    for name in kind.model_fields:
        row = rf"^\| `{name}` \| [^|]+ \| [^|]+ \| `MAILRAFT_{name.upper()}` \| \S.{{10,}} \|$"
        assert len(re.findall(row, page, re.MULTILINE)) == 1, name


def test_the_api_reference_is_complete() -> None:
    """The API reference has every method and comment, and no link is ambiguous."""
    page = (gen_docs.DOCS / "reference/api-reference.md").read_text("utf-8")
    for method, _ in load_methods(PUBLIC_PACKAGE).values():
        assert re.search(rf"\n#### {method.name}\n\n.+ → ", page), method.name
    words = set(re.findall(r"\w+", page))
    for path in (gen_docs.DOCS.parent / "proto/mailraft/v1").glob("*.proto"):
        # Comments on options and reserved numbers are meant for maintainers.
        text = re.sub(r"(?s)(?:option \(|\nextend ).*?}", "", path.read_text("utf-8"))
        comments = re.findall(r"//(.*)", re.sub(r"(?: *//.*\n)* *reserved .*", "", text))
        assert not set(re.findall(r"\w+", " ".join(comments))) - words, path.name
    anchors = [each.lower().replace(".", "") for each in re.findall(r"(?m)^#+ (.+)", page)]
    assert not [each for each in re.findall(r"\]\(#(.+?)\)", page) if anchors.count(each) > 1]


def test_the_core_calls_are_the_same_everywhere() -> None:
    """The reference begins with the calls that the inbox page lists and that its example makes."""
    reference = (gen_docs.DOCS / "reference/api-reference.md").read_text("utf-8")
    assert tuple(re.findall(r"(?m)^\| \[(\w+)\]", reference.split("\n## ")[1])) == CORE_CALLS
    screens = re.search(r"(?s)\| Round trips \|.*?\n\n", INBOX_PAGE.read_text("utf-8"))[0]
    assert tuple(dict.fromkeys(re.findall(r"\[(\w+)\]\(reference/", screens))) == CORE_CALLS
    called = re.findall(r"(?:Client\(conn\)\.|BatchItem_)(\w+)", INBOX_EXAMPLE.read_text("utf-8"))
    assert set(called) == set(CORE_CALLS)


def test_the_code_of_the_inbox_page_is_from_its_example() -> None:
    """Each Go block is an excerpt of the program that the suite go-example runs."""
    example = INBOX_EXAMPLE.read_text("utf-8")
    blocks = re.findall(r"(?ms)^```go\n(.*?)^```", INBOX_PAGE.read_text("utf-8"))
    assert blocks
    for block in blocks:
        assert any(textwrap.indent(block, "\t" * depth) in example for depth in range(4)), block
