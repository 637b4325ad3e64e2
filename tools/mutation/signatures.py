"""Tells which keyword arguments the functions and data classes of the repository require."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from functools import cached_property

from tools.impact import changes
from tools.impact.probes import Function
from tools.impact.references import SourceIndex


class Signatures:
    """Finds a callee by its name alone, so it answers yes only if all with that name agree."""

    def __init__(self, index: SourceIndex) -> None:
        self._index = index

    def is_required(self, callee: str, parameter: str) -> bool:
        answers = set()
        for path in self._files_by_name.get(callee, ()):
            for name, definition in self._index.read_definitions(path).items():
                node = definition.nodes[0]
                qualified = f".{name}".removesuffix(".__init__")
                if isinstance(node, Function) and qualified.endswith(f".{callee}"):
                    answers.add(_requires(node.args, parameter))
                elif isinstance(node, ast.AnnAssign) and name == f"{callee}.{parameter}":
                    answers.add(node.value is None)
        return answers - {None} == {True}

    @cached_property
    def _files_by_name(self) -> dict[str, set[str]]:
        files = defaultdict(set)
        for path in changes.list_files("*.py", ":!*_pb2*", ":!tests"):
            for name in re.findall(r"(?:def|class) (\w+)", changes.read_text(path)):
                files[name].add(path)
        return files


def _requires(arguments: ast.arguments, parameter: str) -> bool | None:
    """Return whether a parameter lacks a default, or None if there is no such parameter."""
    missing = [None] * (len(arguments.args) - len(arguments.defaults))
    defaults = [*missing, *arguments.defaults, *arguments.kw_defaults]
    for each, default in zip([*arguments.args, *arguments.kwonlyargs], defaults, strict=False):
        if each.arg == parameter:
            return default is None
    return None
