"""Compiles all mutants into their modules at once, each behind a switch.

An expression `a` with the mutant `b` becomes `b if __is_mutant__(7) else a`. A fork activates one
mutant by its number, without compiling or importing anything. Because every switch notes that it
was reached, one run of a test without a mutant shows which mutants that test can notice.
"""

from __future__ import annotations

import ast
import builtins
import copy
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from tools.impact import probes
from tools.mutation.operators import Mutant

SWITCH_NAME = "__is_mutant__"


class Switches:
    """The mutants of this process, which are numbered by their position."""

    def __init__(self, mutants: Sequence[Mutant]) -> None:
        self.active: int | None = None
        self.reached: set[int] = set()
        self._by_path = defaultdict(list)
        for number, mutant in enumerate(mutants):
            self._by_path[mutant.path].append((number, mutant))

    def install(self, root: Path) -> None:
        """Add the switches to the modules that are imported from now on."""
        setattr(builtins, SWITCH_NAME, self.is_active)
        probes.rewrite_imports(root, self.rewrite, self._by_path.__contains__)

    def is_active(self, number: int) -> bool:
        self.reached.add(number)
        return number == self.active

    def rewrite(self, tree: ast.Module, path: str) -> None:
        _SwitchInserter(self._by_path[path]).visit(tree)
        ast.fix_missing_locations(tree)


class _SwitchInserter(ast.NodeTransformer):
    def __init__(self, mutants: Sequence[tuple[int, Mutant]]) -> None:
        self._replacements = defaultdict(list)
        for number, mutant in mutants:
            self._replacements[_locate(mutant.edit.node)].append((number, mutant.edit.replacement))

    def visit(self, node: ast.AST) -> ast.AST:
        replacements = self._replacements.pop(_locate(node), ())
        result = self.generic_visit(node)
        for number, replacement in replacements:
            switch = ast.Call(ast.Name(SWITCH_NAME, ast.Load()), [ast.Constant(number)], [])
            mutated = copy.deepcopy(replacement)
            if isinstance(node, ast.stmt):
                result = ast.If(switch, [mutated], [result])
            else:
                result = ast.IfExp(switch, mutated, result)
            ast.copy_location(result, node)
        return result


def _locate(node: ast.AST) -> tuple[object, ...]:
    """Return what identifies a node in another tree of the same source."""
    return type(node), *(getattr(node, each) for each in node._attributes)
