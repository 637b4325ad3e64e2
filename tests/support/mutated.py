"""Temporarily mutate product code, so that tests can verify that they detect the bug."""

from __future__ import annotations

import contextlib
import importlib
import inspect
from collections.abc import Iterator
from types import CodeType, FunctionType, ModuleType

from mailraft.node.native.library import core


@contextlib.contextmanager
def mutated(module_name: str, *changes: tuple[str, str]) -> Iterator[None]:
    """Apply (old, new) text replacements to a module's source while the block runs.

    The code objects of the module's functions are replaced in place, so the mutation takes effect
    wherever they were imported. The module's top-level code is not run again.
    """
    module = importlib.import_module(module_name)
    source = inspect.getsource(module)
    for old, new in changes:
        assert old in source, f"{module_name} no longer contains {old!r}"
        source = source.replace(old, new)
    compiled = compile(source, f"<{module_name}>", "exec")
    codes = {code.co_qualname: code for code in _iter_code_objects(compiled)}
    originals = [(function, function.__code__) for function in _iter_functions(module, module)]
    why_not, core.unavailable_reason = (
        core.unavailable_reason,
        "disabled because it would bypass the mutant",
    )
    try:
        for function, _ in originals:
            function.__code__ = codes.get(function.__qualname__, function.__code__)
        yield
    finally:
        core.unavailable_reason = why_not
        for function, code in originals:
            function.__code__ = code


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
            yield value
        elif isinstance(value, type):
            yield from _iter_functions(module, value)
