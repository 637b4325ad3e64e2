"""Lists the mutants of a module. Each resembles a mistake that a developer might make.

Only the bodies of functions are mutated. Logs, metrics, assertions and the texts of errors are
left alone, because a test that noticed every change of them would merely repeat them.
"""

from __future__ import annotations

import ast
import copy
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from tools.impact.probes import Function, iter_functions

# This tells whether a function, given by its name, requires a keyword argument.
IsRequired = Callable[[str, str], bool]

_REPORTING_CALL = re.compile(
    r"(\w+\.)*_?(log|logger)\.(debug|info|warning|error|exception|critical)$"
    r"|(\w+\.)*_?metrics\.|.*\.labels\(|.*\.(inc|dec|observe)$"
)
_BOUNDARIES = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
_NEGATIONS = {
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
    ast.In: ast.NotIn,
    ast.NotIn: ast.In,
    ast.Is: ast.IsNot,
    ast.IsNot: ast.Is,
}
_OPPOSITE_CALLS = {"min": "max", "max": "min", "any": "all", "all": "any"}
_EMPTY_RESULTS = {
    "int": "0",
    "float": "0.0",
    "str": "''",
    "bytes": "b''",
    "list": "[]",
    "Sequence": "[]",
    "set": "set()",
    "frozenset": "frozenset()",
    "dict": "{}",
}


@dataclass(frozen=True, slots=True)
class Edit:
    """The replacement of one node of a syntax tree."""

    operator: str
    node: ast.expr | ast.stmt
    replacement: ast.expr | ast.stmt
    # If the replacement only omits a part of a long node, the diff shows just that part.
    omitted: ast.keyword | None = None


@dataclass(frozen=True, slots=True, eq=False)
class Mutant:
    """An edit, with its place and its diff."""

    path: str
    function: str
    edit: Edit
    lines: range
    diff: str

    @property
    def key(self) -> str:
        """The name of its function in the map."""
        return f"{self.path}::{self.function}"


def list_mutants(path: str, source: str, is_required: IsRequired) -> list[Mutant]:
    """Return the mutants in the order of their lines. Raises SyntaxError."""
    lines = source.encode().split(b"\n")
    mutants = []
    for name, function in iter_functions(ast.parse(source, path)):
        if function.name == "__repr__":
            continue
        for edit in _FunctionMutator(function, is_required).iter_edits():
            shown = edit.omitted or edit.node
            numbers = range(shown.lineno, shown.end_lineno + 1)
            mutants.append(Mutant(path, name, edit, numbers, _format_diff(lines, edit)))
    return sorted(mutants, key=lambda each: each.lines.start)


class _FunctionMutator:
    """Walks one function, and remembers what its operators need to know about it."""

    def __init__(self, function: Function, is_required: IsRequired) -> None:
        self._function = function
        self._is_required = is_required
        self._assigned = {each.arg for each in ast.walk(function.args) if isinstance(each, ast.arg)}

    def iter_edits(self) -> Iterator[Edit]:
        for statement in self._function.body:
            yield from self._visit(statement, is_condition=False)

    def _visit(self, node: ast.AST, *, is_condition: bool) -> Iterator[Edit]:
        if _is_ignored(node):
            return
        if isinstance(node, Function):
            yield from _FunctionMutator(node, self._is_required).iter_edits()
            return
        if isinstance(node, ast.stmt):
            yield from self._mutate_statement(node)
        elif is_condition and not isinstance(node, ast.Constant):
            yield Edit("negated condition", node, _negate(node))
        if isinstance(node, ast.expr):
            yield from self._mutate_expression(node, is_condition=is_condition)
        if isinstance(node, ast.Raise):
            return
        for field, value in ast.iter_fields(node):
            for child in value if isinstance(value, list) else [value]:
                if isinstance(child, ast.AST) and field != "annotation":
                    yield from self._visit(child, is_condition=field in ("test", "ifs", "guard"))

    def _mutate_statement(self, node: ast.stmt) -> Iterator[Edit]:
        match node:
            case ast.Expr(ast.Call() | ast.Await()):
                yield Edit("dropped call", node, ast.Pass())
            case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
                # Without its first assignment, any use of a variable would fail.
                if name in self._assigned:
                    yield Edit("dropped statement", node, ast.Pass())
                self._assigned.add(name)
            case ast.Assign([ast.Attribute()]) if self._function.name == "__init__":
                pass  # The same holds for an attribute.
            case ast.Assign([ast.Attribute() | ast.Subscript()]) | ast.AugAssign() | ast.Delete():
                yield Edit("dropped statement", node, ast.Pass())
            case ast.Raise() | ast.Continue() | ast.Break() | ast.Return(None):
                yield Edit("dropped statement", node, ast.Pass())
            case ast.Return(value):
                wrong = self._find_wrong_result(value)
                if wrong and ast.dump(wrong) != ast.dump(value):
                    yield Edit("changed return", value, wrong)

    def _mutate_expression(self, node: ast.expr, *, is_condition: bool) -> Iterator[Edit]:
        match node:
            case ast.BoolOp(operator, operands):
                for operand in operands:
                    if not any(isinstance(each, ast.NamedExpr) for each in ast.walk(operand)):
                        rest = [each for each in operands if each is not operand]
                        shorter = ast.BoolOp(operator, rest) if len(rest) > 1 else rest[0]
                        yield Edit("dropped operand", node, shorter)
            case ast.Compare():
                yield from _replace_comparisons(node, "boundary", _BOUNDARIES)
                if not is_condition:
                    yield from _replace_comparisons(node, "negated condition", _NEGATIONS)
            case ast.BinOp(left, ast.Add() | ast.Sub(), ast.Constant(1)):
                yield Edit("boundary", node, left)
            case ast.BinOp(left, ast.Add() | ast.Sub() | ast.BitOr() | ast.BitAnd(), right):
                if not isinstance(right, ast.Constant | ast.JoinedStr):
                    yield Edit("dropped operand", node, left)
            case ast.Constant(bool(value)) if not is_condition:
                yield Edit("inverted constant", node, ast.Constant(not value))
            case ast.Call():
                yield from self._mutate_call(node)

    def _mutate_call(self, call: ast.Call) -> Iterator[Edit]:
        name = getattr(call.func, "attr", None) or getattr(call.func, "id", "")
        if isinstance(call.func, ast.Name) and name in _OPPOSITE_CALLS:
            opposite = ast.Name(_OPPOSITE_CALLS[name], ast.Load())
            yield Edit("opposite function", call, ast.Call(opposite, call.args, call.keywords))
        for keyword in call.keywords:
            # Without a required argument, any call would fail.
            if keyword.arg and keyword.arg != "strict" and not self._is_required(name, keyword.arg):
                rest = [each for each in call.keywords if each is not keyword]
                yield Edit("dropped argument", call, ast.Call(call.func, call.args, rest), keyword)

    def _find_wrong_result(self, value: ast.expr) -> ast.expr | None:
        """Return another value of the declared type, so that the caller does not simply crash."""
        declared = ast.unparse(self._function.returns) if self._function.returns else ""
        if isinstance(value, ast.Constant) and isinstance(value.value, bool):
            return None  # The constant is inverted anyway.
        if declared == "bool":
            return (
                None
                if isinstance(value, ast.Compare) and type(value.ops[0]) in _NEGATIONS
                else _negate(value)
            )
        if declared.endswith("| None"):
            return ast.Constant(None)
        empty = _EMPTY_RESULTS.get(declared.partition("[")[0])
        return ast.parse(empty, mode="eval").body if empty else None


def _is_ignored(node: ast.AST) -> bool:
    match node:
        case ast.Assert() | ast.JoinedStr() | ast.pattern() | ast.Pass():
            return True
        case ast.Expr(value):
            return _is_ignored(value)
        case ast.Raise(exception) if exception:
            return ast.unparse(exception).startswith(("NotImplementedError", "AssertionError"))
        case ast.Call(function):
            name = ast.unparse(function)
            return name in ("assert_never", "cast") or bool(_REPORTING_CALL.match(name))
        case ast.If(_, body, otherwise):
            return all(map(_is_ignored, [*body, *otherwise]))
    return False


def _negate(condition: ast.expr) -> ast.expr:
    if isinstance(condition, ast.UnaryOp) and isinstance(condition.op, ast.Not):
        return condition.operand
    return ast.UnaryOp(ast.Not(), condition)


def _replace_comparisons(node: ast.Compare, operator: str, table: dict) -> Iterator[Edit]:
    for index, comparison in enumerate(node.ops):
        if type(comparison) in table:
            replacement = copy.deepcopy(node)
            replacement.ops[index] = table[type(comparison)]()
            yield Edit(operator, node, replacement)


def _format_diff(lines: list[bytes], edit: Edit) -> str:
    """Return the affected lines before and after an edit. The columns of a node count bytes."""
    shown = edit.omitted or edit.node
    old = lines[shown.lineno - 1 : shown.end_lineno]
    before = old[0][: shown.col_offset].decode()
    after = old[-1][shown.end_col_offset :].decode()
    if not edit.omitted:
        new = before + ast.unparse(edit.replacement) + after
    elif after.startswith(","):
        new = before + after[1:].lstrip()
    else:
        new = before.removesuffix(", ") + after
    indent = len(old[0]) - len(old[0].lstrip())
    diff = [f"- {each.decode()[indent:]}" for each in old]
    if new.strip():
        diff.append(f"+ {new[indent:]}")
    return "\n".join(diff)
