"""Splits a module into its definitions, which are the units in which changes are tracked."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from dataclasses import dataclass, field

from tools.impact.probes import Function

# The name of the statements of a module that define nothing, and of a file as a whole.
MODULE = "<module>"


@dataclass(slots=True)
class Definition:
    """A function, a constant, an import, the header of a class or an attribute of a class."""

    nodes: list[ast.AST] = field(default_factory=list)

    @property
    def is_function(self) -> bool:
        return isinstance(self.nodes[0], Function)

    @property
    def is_import(self) -> bool:
        return isinstance(self.nodes[0], ast.Import | ast.ImportFrom)

    def dump(self) -> list[str]:
        """Return the code in a form that comments, docstrings and formatting do not affect."""
        return [ast.dump(each) for each in self.nodes]

    def list_words(self) -> set[str]:
        """Return the names and the strings that the code mentions."""
        words = set()
        for node in (each for root in self.nodes for each in ast.walk(root)):
            for attribute in ("id", "attr", "arg", "name", "value"):
                word = getattr(node, attribute, None)
                if isinstance(word, str):
                    words.add(word)
        return words


def parse_definitions(source: str, filename: str) -> dict[str, Definition]:
    """Return the definitions by their qualified names. Raises SyntaxError."""
    definitions: dict[str, Definition] = {}
    for name, node in _iter_definitions(ast.parse(source, filename).body, ""):
        definitions.setdefault(name, Definition()).nodes.append(node)
    return definitions


def _iter_definitions(body: list[ast.stmt], prefix: str) -> Iterator[tuple[str, ast.AST]]:
    for statement in _strip_docstrings(body):
        match statement:
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                statement.body = _strip_docstrings(statement.body)
                yield prefix + statement.name, statement
            case ast.ClassDef():
                members = statement.body
                statement.body = []
                yield prefix + statement.name, statement
                yield from _iter_definitions(members, f"{prefix}{statement.name}.")
            case ast.Import(names) | ast.ImportFrom(_, names):
                origin = getattr(statement, "module", None)
                for alias in names:
                    yield prefix + (alias.asname or alias.name), ast.ImportFrom(origin, [alias], 0)
            case ast.If(condition, first, second):
                yield prefix + MODULE, condition
                yield from _iter_definitions([*first, *second], prefix)
            case _:
                for name in _list_assigned_names(statement) or [MODULE]:
                    yield prefix + name, statement


def _list_assigned_names(statement: ast.stmt) -> list[str]:
    match statement:
        case ast.Assign(targets):
            pass
        case ast.AnnAssign(target) | ast.AugAssign(target):
            targets = [target]
        case _:
            return []
    return [node.id for each in targets for node in ast.walk(each) if isinstance(node, ast.Name)]


def _strip_docstrings(body: list[ast.stmt]) -> list[ast.stmt]:
    return [
        each
        for each in body
        if not (isinstance(each, ast.Expr) and isinstance(each.value, ast.Constant))
    ]
