"""Temporarily mutate product code, so that tests can verify that they detect the bug."""

from __future__ import annotations

import ast
import contextlib
import difflib
import importlib
import inspect
import traceback
from collections.abc import Iterator
from types import CodeType, FunctionType, ModuleType
from unittest import mock

from mailraft.node.native.library import core

_GUARD_NAME = "_guard_mutant"


class BrokenMutantError(Exception):
    """A mutant's own text is invalid, so a test that fails with it has detected nothing."""


@contextlib.contextmanager
def mutated(module_name: str, *changes: tuple[str, str]) -> Iterator[None]:
    """Apply (old, new) text replacements to a module's source while the block runs.

    The code objects of the module's functions are replaced in place, so the mutation takes effect
    wherever they were imported. The module's top-level code is not run again.

    Raises BrokenMutantError at the end of the block if a mutated function used an undefined name,
    or if a mutated line raised AttributeError or TypeError, even if the error was caught.
    """
    module = importlib.import_module(module_name)
    source = original_source = inspect.getsource(module)
    for old, new in changes:
        assert old in source, f"{module_name} no longer contains {old!r}"
        source = source.replace(old, new)
    guard = _MutantGuard(f"<{module_name}>", _find_changed_lines(original_source, source))
    compiled = guard.compile(source)
    codes = {code.co_qualname: code for code in _iter_code_objects(compiled)}
    originals = [(function, function.__code__) for function in _iter_functions(module, module)]
    why_not, core.unavailable_reason = (
        core.unavailable_reason,
        "disabled because it would bypass the mutant",
    )
    try:
        for function, _ in originals:
            function.__code__ = codes.get(function.__qualname__, function.__code__)
        with mock.patch.object(module, _GUARD_NAME, guard.record_errors, create=True):
            yield
    finally:
        core.unavailable_reason = why_not
        for function, code in originals:
            function.__code__ = code
        if guard.error is not None:
            message = f"the mutant of {module_name} is broken: {guard.error!r}"
            raise BrokenMutantError(message) from guard.error


class _MutantGuard:
    """Records the errors that a mutant's own text causes, before a caller can catch them."""

    def __init__(self, filename: str, changed_lines: set[int]) -> None:
        self._filename, self._changed_lines = filename, changed_lines
        self.error: Exception | None = None

    def compile(self, source: str) -> CodeType:
        """Compile the source, with the body of each changed function inside `record_errors`."""
        tree = ast.parse(source)
        for node in ast.walk(tree):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and any(
                node.lineno <= line <= (node.end_lineno or 0) for line in self._changed_lines
            ):
                call = ast.Call(ast.Name(_GUARD_NAME, ast.Load()), [], [])
                node.body = [ast.With([ast.withitem(call)], node.body)]
        return compile(ast.fix_missing_locations(tree), self._filename, "exec")

    @contextlib.contextmanager
    def record_errors(self) -> Iterator[None]:
        """Record an error that shows an invalid mutant, and let it propagate."""
        try:
            yield
        except (NameError, AttributeError, TypeError) as error:
            # Unchanged code may raise AttributeError or TypeError because of the mutant's bug.
            *_, (frame, line) = traceback.walk_tb(error.__traceback__)
            in_mutant = frame.f_code.co_filename == self._filename and line in self._changed_lines
            if in_mutant or isinstance(error, NameError):
                self.error = self.error or error
            raise


def _find_changed_lines(original: str, changed: str) -> set[int]:
    """Return the numbers of the lines of `changed` that are new or that follow a deletion."""
    matcher = difflib.SequenceMatcher(None, original.splitlines(), changed.splitlines())
    return {
        index + 1
        for operation, _, _, start, end in matcher.get_opcodes()
        if operation != "equal"
        for index in range(start, max(end, start + 1))
    }


def _iter_code_objects(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _iter_code_objects(constant)


def _iter_functions(module: ModuleType, owner: object) -> Iterator[FunctionType]:
    """Yield the functions that a module defines, including the methods of its classes."""
    for member in list(vars(owner).values()):  # tidy: a plain dict
        value = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
        if getattr(value, "__module__", "") != module.__name__:
            continue
        if isinstance(value, FunctionType):
            yield inspect.unwrap(value)  # A decorator's wrapper has the same name.
        elif isinstance(value, type):
            yield from _iter_functions(module, value)
