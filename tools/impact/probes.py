"""Notes which blocks of the repository's functions run, and which of its files are read.

An import hook makes one assignment the first statement of each block. That slows the tests by a
few percent, whereas a trace function doubles their duration.
"""

from __future__ import annotations

import ast
import builtins
import os
import sys
from collections.abc import Callable, Iterator
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType

Function = ast.FunctionDef | ast.AsyncFunctionDef
# A rewriter changes the tree of the module with the given path in place.
Rewriter = Callable[[ast.Module, str], None]

# Python does not mangle a name that ends with two underscores.
TABLE_NAME = "__executed__"
UNTRACKED_DIRECTORIES = (".", "build/", "proto/mailraft/")
BRANCHING_STATEMENTS = (ast.If, ast.For, ast.AsyncFor, ast.While, ast.Try, ast.Match)

_executed: dict[str, None] = {}


def iter_functions(node: ast.AST, prefix: str = "") -> Iterator[tuple[str, Function]]:
    """Yield the functions and methods with their qualified names, but no nested functions."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, Function):
            yield prefix + child.name, child
        elif isinstance(child, ast.ClassDef):
            yield from iter_functions(child, f"{prefix}{child.name}.")
        elif not isinstance(child, ast.expr):
            yield from iter_functions(child, prefix)


def list_blocks(function: Function) -> list[tuple[list[ast.stmt], int]]:
    """Return where each run of statements without a branch begins, as a list and an index."""
    blocks = []
    for node in ast.walk(function):
        for field in ("body", "orelse", "finalbody"):
            statements = getattr(node, field, None)
            if not isinstance(statements, list):
                continue
            has_docstring = isinstance(node, Function | ast.ClassDef) and ast.get_docstring(node)
            first = 1 if has_docstring else 0
            blocks += [
                (statements, index)
                for index in range(first, len(statements))
                if index == first or isinstance(statements[index - 1], BRANCHING_STATEMENTS)
            ]
    return blocks


def name_block(path: str, function: str, line: int) -> str:
    return f"{path}::{function}:{line}"


def add_probes(tree: ast.Module, path: str) -> None:
    """Make each block note its name when it begins."""
    for name, function in iter_functions(tree):
        # An insertion would shift the later blocks of its list.
        for statements, index in reversed(list_blocks(function)):
            key = name_block(path, name, statements[index].lineno)
            probe = ast.parse(f"{TABLE_NAME}[{key!r}] = None").body[0]
            for node in ast.walk(probe):
                ast.copy_location(node, statements[index])
            statements.insert(index, probe)


def rewrite_imports(root: Path, rewrite: Rewriter, is_wanted: Callable[[str], bool]) -> None:
    """Rewrite the wanted modules that this process imports from now on, in memory only."""
    get_code = SourceFileLoader.get_code

    def get_rewritten_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        path = _find_tracked_path(root, loader.path)
        if path is None or not is_wanted(path):
            return get_code(loader, name)
        tree = ast.parse(loader.get_data(loader.path), loader.path)
        rewrite(tree, path)
        return compile(tree, loader.path, "exec", dont_inherit=True)

    setattr(builtins, TABLE_NAME, _executed)
    SourceFileLoader.get_code = get_rewritten_code


def note_opened_files(root: Path) -> None:
    """Note the path of each file that this process opens, unless it is Python source."""

    def audit(event: str, arguments: tuple[object, ...]) -> None:
        if event == "open" and isinstance(arguments[0], str | Path):
            path = _find_tracked_path(root, str(arguments[0]))
            if path and not path.endswith(".py") and "__pycache__" not in path:
                _executed[path] = None

    sys.addaudithook(audit)


def take_executed() -> set[str]:
    """Return the blocks and files that were noted since the last call."""
    executed = set()
    # Other threads may add entries meanwhile.
    while _executed:
        executed.add(_executed.popitem()[0])
    return executed


def _find_tracked_path(root: Path, filename: str) -> str | None:
    path = os.path.abspath(filename).removeprefix(f"{root}/")  # noqa: PTH100  # Links stay.
    return None if path.startswith(("/", *UNTRACKED_DIRECTORIES)) else path
