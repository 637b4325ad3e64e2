"""Finds the commands, options, settings, metrics and make targets that a page names wrongly.

Only code spans and code blocks are checked. A page declares the names of other programs that look
like mailraft's in a comment: <!-- external names: mail_location, mailbox status -->
"""

import re
import tomllib
from collections.abc import Iterator
from typing import Any

import typer

import gen_docs
from mailraft.cluster.cli import app
from mailraft.cluster.cli.operate.settings import SETTINGS
from mailraft.cluster.setup.description import BackupDescription, Description, HostDescription
from manual.pages import Code, Page, Repository

Unknown = tuple[str, str]  # These are the kind of a name, such as "option", and the name.

# The name of the program is also that of a user, a group and a jail, so its position matters.
_COMMAND_START = (
    r"(?m)(?:^\s*(?:\w*[$#] )?|[|;&(] *|\b(?:until|do|sudo|ssh \S+) | -- |/bin/)(?:[A-Z_]+=\S+ )*"
)
_ARGUMENTS = r" ([^\n|;&#)]+)"
_OPTION = re.compile(r"(?<!\S)--?[a-zA-Z][\w-]*")
_SNAKE_CASE = re.compile(r"(?!mailraft_)(?:[a-z]+\.)*([a-z][a-z0-9]*(?:_[a-z0-9]+)+)(?: ?=.*)?")
_PROCESS_TABLE = re.compile(r"^(?:hosts\.[^.]+\.)?(?:(?:node|gateway|router|web)\.)?")


class NameChecker:
    """The names that the product offers, against which pages are checked."""

    def __init__(self, repository: Repository) -> None:
        sources = repository.sources
        product = "\n".join(text for path, text in sources.items() if not path.startswith("tests/"))
        # The tests of this module spell out names that do not exist.
        tests = "\n".join(
            text
            for path, text in sources.items()
            if path.startswith("tests/") and not path.endswith("/test_manual.py")
        )
        configuration = gen_docs.render_configuration_page()
        self._root = typer.main.get_command(app)
        self._options = set(re.findall(r'"(--[a-z][\w-]*)', product))
        for command in (self._root, *(each for _, each, _ in gen_docs.list_commands())):
            self._options |= _list_options(command)
        self._cluster_settings = {name for each in SETTINGS for name in (each.field, each.name)}
        rows = re.findall(r"(?m)^\| `(\S+)` \| (\S+)", configuration)
        self._free_tables = ("postfix.", *(f"{name}." for name, kind in rows if kind == "object"))
        self._settings = {name for name, _ in rows}
        self._settings |= {*Description.model_fields, *HostDescription.model_fields}
        self._settings |= {f"backup.{name}" for name in BackupDescription.model_fields}
        self._words = set(re.findall(r"\w+", product)) | self._cluster_settings
        self._variables = set(re.findall(r"MAILRAFT_\w+", configuration + product + tests))
        self._metrics = set(re.findall(r"mailraft_\w+", gen_docs.render_metrics_page()))
        makefiles = [text for path, text in sources.items() if path.endswith(("Makefile", ".mk"))]
        rules = "\n".join(makefiles).replace("\\\n", " ")
        targets = re.findall(r"(?m)^(?:\.PHONY:|BENCHMARKS :=)(.*)", rules)
        self._targets = set(" ".join(targets).split())
        self._benchmarks = set(re.findall(r'"([\w-]+)":', sources["bench/__main__.py"]))

    def check(self, page: Page) -> Iterator[tuple[int, str]]:
        """Yield the line number and the description of each unknown name on a page."""
        declared = ",".join(re.findall(r"(?ms)^<!-- external names:(.*?)-->", page.text))
        external = {each.strip() for each in declared.split(",")}
        called_settings = set(re.findall(r"\bsettings?\s+`([a-z][\w.]*)`", page.text))
        for code in page.list_code():
            unknown = list(self._check_code(code))
            if code.text in called_settings - self._cluster_settings:
                # A page may name a setting without the table that it describes.
                if not any(each.endswith(f".{code.text}") for each in self._settings):
                    unknown = list(self._check_setting(code.text))
            elif code.info is None and not unknown:
                unknown = list(self._check_span(code.text))
            for kind, name in dict.fromkeys(unknown):
                if name not in external:
                    yield code.line, f"the {kind} `{name}` does not exist"

    def _check_code(self, code: Code) -> Iterator[Unknown]:
        text = code.text.replace("\\\n", " ")
        for arguments in re.findall(f"{_COMMAND_START}mailraft{_ARGUMENTS}", text):
            yield from self._check_command(arguments)
        for arguments in re.findall(f"{_COMMAND_START}make{_ARGUMENTS}", text):
            targets = re.findall(r"(?<!\S)[a-z][\w-]*(?!\S)", _remove_quoted(arguments))
            yield from (("make target", each) for each in targets if each not in self._targets)
            names = re.findall(r"\bNAME=([a-z][\w-]*)", arguments)
            yield from (("benchmark", each) for each in names if each not in self._benchmarks)
            for suite in re.findall(r"\bSUITE=([a-z][\w-]*)", arguments):
                if self._targets.isdisjoint({suite, f"test-{suite}"}):
                    yield "suite", suite
        for name in re.findall(r"\bMAILRAFT_\w+", text):
            if not _is_listed(name, self._variables):
                yield "environment variable", name
        for name in re.findall(r"(?<![\w-])mailraft_\w+", text):
            family = re.sub(r"_(?:bucket|count|sum)$", "", name)
            if not _is_listed(name, self._metrics) and family not in self._metrics:
                yield "metric", name
        for name in [*re.findall(r"--(?:un)?set '?([a-z][\w.]*)", text), *_list_toml_keys(code)]:
            yield from self._check_setting(name)

    def _check_span(self, text: str) -> Iterator[Unknown]:
        """Check a code span that may be an option, a command without `mailraft`, or a name."""
        first, _, rest = text.partition(" ")
        if first.startswith("--"):
            options = _OPTION.findall(text)
            yield from (("option", each) for each in options if each not in self._options)
        elif rest and hasattr(self._root.commands.get(first), "commands"):
            # The option -u marks the commands of doveadm, which has groups of the same names.
            if " -u " not in text:
                yield from self._check_command(text)
        elif (match := _SNAKE_CASE.fullmatch(text)) and match[1] not in self._words:
            yield "setting or field", match[1]

    def _check_command(self, arguments: str) -> Iterator[Unknown]:
        command, path, words = self._root, [], _remove_quoted(arguments).split()
        while words and hasattr(command, "commands") and not words[0].startswith("-"):
            if not re.fullmatch(r"[a-z][\w-]*", words[0]):
                return  # This is a placeholder, such as COMMAND.
            path.append(words.pop(0))
            if (command := command.commands.get(path[-1])) is None:
                yield "command", " ".join(path)
                return
        if "--" in words:  # The remaining words belong to another program.
            words = words[: words.index("--")]
        for option in _OPTION.findall(" ".join(words)):
            if option not in _list_options(command):
                yield "option", " ".join([*path, option])
        if path[:1] == ["settings"]:
            for name in re.findall(r"(?<!\S)([a-z]\w*)=", arguments):
                if name not in self._cluster_settings:
                    yield "cluster setting", name

    def _check_setting(self, name: str) -> Iterator[Unknown]:
        key = _PROCESS_TABLE.sub("", name)
        is_free = key.startswith(self._free_tables) or re.fullmatch(r"hosts\.[^.]+", key)
        if key not in self._settings and not is_free:
            yield "setting", name


def _list_options(command: Any) -> set[str]:
    options = {name for each in command.params for name in (*each.opts, *each.secondary_opts)}
    return options | {"--help", "--json"}  # The entry point turns --json into --output json.


def _remove_quoted(text: str) -> str:
    return re.sub(r"'[^']*'|\"[^\"]*\"", "TEXT", text)


def _is_listed(name: str, known: set[str]) -> bool:
    """Return whether a name is known. A name that ends with an underscore is a prefix."""
    return name in known or (name.endswith("_") and any(each.startswith(name) for each in known))


def _list_toml_keys(code: Code) -> list[str]:
    """Return the dotted keys of a block that is marked as TOML, or is unmarked and valid TOML."""
    if code.info not in ("", "toml"):
        return []
    try:
        return list(_flatten(tomllib.loads(code.text)))
    except tomllib.TOMLDecodeError as error:
        return [f"(invalid TOML: {error})"] if code.info else []


def _flatten(table: dict[str, Any]) -> Iterator[str]:
    for key, value in table.items():
        if isinstance(value, dict):
            yield from (f"{key}.{each}" for each in _flatten(value))
        else:
            yield key
