"""Validates the syntax tree of a script and compiles it into closures."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NoReturn

from mailraft.sieve.call import Call
from mailraft.sieve.compared_values import ValueSource
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter, Subtests
from mailraft.sieve.errors import Position, ScriptError, UnknownNameError, quote
from mailraft.sieve.inclusions import Include
from mailraft.sieve.limits import COMPILE_ERRORS_MAX, DEFAULT_LIMITS, Limits
from mailraft.sieve.runtime import (
    Condition,
    Script,
    SieveRuntime,
    Statement,
    always_false,
    always_true,
    do_nothing,
)
from mailraft.sieve.scope import Scope
from mailraft.sieve.syntax import CommandNode

# One clause of an `if` command, or a plain command under `always_true`, with its line and column.
# The last item is the number of the remaining clauses, which are skipped after the statement.
_Instruction = tuple[Condition, Statement, int, int, int]

# The compiler itself implements the control commands that depend on their position in a block.
_CONTROL_COMMANDS: Final[Mapping[str, Definition[Statement]]] = {
    definition.name: definition
    for definition in (
        Definition("if", Call.compile_block, subtests=Subtests.ONE, has_block=True),
        Definition("elsif", Call.compile_block, subtests=Subtests.ONE, has_block=True),
        Definition("else", Call.compile_block, has_block=True),
    )
}


class Compiler:
    """The state of the compilation of one script.

    `extensions` are those that the script may require. The one with the empty capability is the
    base language, which is always enabled. `pause` is called between small pieces of work.
    """

    def __init__(
        self,
        script_name: str,
        extensions: Sequence[Extension],
        limits: Limits = DEFAULT_LIMITS,
        pause: Callable[[], object] = lambda: None,
    ) -> None:
        self.script_name = script_name
        self.limits = limits
        self.pause = pause
        self.scope = Scope()
        self.value_sources: dict[str, ValueSource] = {}
        # The commands whose blocks are being compiled, from the outermost to the innermost.
        self.enclosing: list[Call] = []
        self.includes: list[Include] = []
        # After an `ihave` test has failed, unknown names are errors only if they are reached at run
        # time (RFC 5463 section 4).
        self.defers_unknown_names = False
        self.has_tested_notify_method = False
        # These are the total sizes of the constant patterns, which determine their memory.
        self.regex_instructions = 0
        self.wildcards = 0
        self._extensions = {extension.capability: extension for extension in extensions}
        self._enabled: set[str] = set()
        self._commands: dict[str, Definition[Statement]] = {}
        self._tests: dict[str, Definition[Condition]] = {}
        self._errors: list[ScriptError] = []
        self._warnings: list[str] = []
        self.enable("")

    def compile_script(self, nodes: list[CommandNode]) -> Script:
        """Compile the top-level commands, or raise the first error with the later ones attached."""
        require = Definition(
            "require", self._compile_require, (Parameter("capabilities", Kind.STRING_LIST),)
        )
        start = 0
        while start < len(nodes) and nodes[start].name == "require":
            try:
                require.compile(Call(self, nodes[start], require))
            except ScriptError as error:
                self._add_error(error, nodes[start].position)
            start += 1
        for capability in sorted(self._enabled):
            for needed in self._extensions[capability].needs:
                if needed not in self._enabled:
                    cause = f'the extension {capability} needs: require "{needed}"'
                    self._add_error(ScriptError(cause), nodes[0].position)
        # An unsupported extension would cause a misleading error wherever it is used.
        body = do_nothing if self._errors else self.compile_block(nodes[start:])
        if self._errors:
            first = self._errors[0]
            first.later_errors = tuple(self._errors[1:])
            raise first
        capabilities = frozenset(self._enabled - {""})
        return Script(self.script_name, body, capabilities, (*self._warnings,), (*self.includes,))

    def is_supported(self, capability: str) -> bool:
        """Return whether a script can require a capability."""
        return bool(capability) and capability in self._extensions

    def is_enabled(self, capability: str) -> bool:
        """Return whether the script has required a capability."""
        return capability in self._enabled

    def enable(self, capability: str) -> None:
        """Make a supported extension available to the rest of the script."""
        if capability in self._enabled:
            return
        extension = self._extensions[capability]
        for other in self._enabled - {""}:
            if other == extension.replaced_by or self._extensions[other].replaced_by == capability:
                raise ScriptError(f"the extensions {other} and {capability} exclude each other")
        self._enabled.add(capability)
        self._commands.update((command.name, command) for command in extension.commands)
        self._tests.update((test.name, test) for test in extension.tests)
        self.scope.namespaces.update(extension.namespaces)
        self.scope.has_global_namespace = "include" in self._enabled
        for implied in extension.implies:
            self.enable(implied)

    def check_enabled(self, capability: str, feature: str, position: Position) -> None:
        """Raise an error unless the script has required the capability that a feature needs."""
        if capability not in self._enabled:
            raise UnknownNameError(f'{feature} needs: require "{capability}"', position)

    def add_warning(self, warning: ScriptError) -> None:
        """Add a warning to the compiled script."""
        if len(self._warnings) < COMPILE_ERRORS_MAX:
            self._warnings.append(str(warning))

    def compile_test(self, node: CommandNode) -> Condition:
        """Compile a test. The result is `always_true` or `always_false` if it is constant."""
        try:
            return self._compile_call(node, self._tests, "test")
        except UnknownNameError as error:
            return self._defer(error, node.position)

    def compile_block(self, nodes: list[CommandNode]) -> Statement:
        """Compile a list of commands. Errors are collected, and raised by `compile_script`."""
        instructions: list[_Instruction] = []
        for group in _group_clauses(nodes):
            clauses = []
            is_reachable = True
            for node in group:
                if len(self._errors) == COMPILE_ERRORS_MAX:
                    return do_nothing
                try:
                    condition, statement = self._compile_clause(node, group[0], is_reachable)
                except ScriptError as error:
                    self._add_error(error, node.position)
                    continue
                if condition is not always_false:
                    clauses.append((condition, statement, *node.position))
                is_reachable = is_reachable and condition is not always_true
            instructions += [(*clause, len(clauses) - i) for i, clause in enumerate(clauses, 1)]
        return _Block(tuple(instructions), self.script_name)

    def _compile_clause(
        self, node: CommandNode, first: CommandNode, is_reachable: bool
    ) -> tuple[Condition, Statement]:
        definition = _CONTROL_COMMANDS.get(node.name)
        if definition is None:
            return always_true, self._compile_command(node)
        if node is first and node.name != "if":
            raise ScriptError(f"{node.name} must follow if or elsif")
        call = Call(self, node, definition)
        # Unreachable code is not validated, because it may use the extensions that `ihave` did not
        # find. Pigeonhole also accepts anything within `if false`.
        condition = next(call.compile_tests(), always_true) if is_reachable else always_false
        return condition, do_nothing if condition is always_false else definition.compile(call)

    def _compile_command(self, node: CommandNode) -> Statement:
        if node.name == "require":
            raise ScriptError("require must precede all other commands")
        try:
            return self._compile_call(node, self._commands, "command")
        except UnknownNameError as error:
            return self._defer(error, node.position)

    def _compile_call[Closure](
        self, node: CommandNode, definitions: Mapping[str, Definition[Closure]], role: str
    ) -> Closure:
        self.pause()
        try:
            definition = definitions.get(node.name) or self._raise_unknown(node, role)
            return definition.compile(Call(self, node, definition))
        except ScriptError as error:
            error.locate(self.script_name, node.position)
            raise

    def _raise_unknown(self, node: CommandNode, role: str) -> NoReturn:
        for extension in self._extensions.values():
            definitions = extension.tests if role == "test" else extension.commands
            if any(definition.name == node.name for definition in definitions):
                self.check_enabled(extension.capability, f"the {role} {node.name}", node.position)
        if node.name in self._tests:
            raise ScriptError(f"{node.name} is a test, not a command")
        if node.name in self._commands or node.name in _CONTROL_COMMANDS:
            raise ScriptError(f"{node.name} is a command, not a test")
        raise UnknownNameError(f"unknown {role} {quote(node.name)}")

    def _compile_require(self, call: Call) -> None:
        for capability in call.literals("capabilities"):
            if self.is_supported(capability):
                self.enable(capability)
            else:
                cause = f"the extension {quote(capability)} is not supported"
                self._add_error(call.error(cause, "capabilities"), call.position)

    def _defer(
        self, error: UnknownNameError, position: Position
    ) -> Callable[[SieveRuntime], NoReturn]:
        if not self.defers_unknown_names:
            raise error
        cause = error.cause

        def fail(_runtime: SieveRuntime) -> NoReturn:
            raise ScriptError(cause, position)

        return fail

    def _add_error(self, error: ScriptError, position: Position) -> None:
        error.locate(self.script_name, position)
        if len(self._errors) < COMPILE_ERRORS_MAX:
            self._errors.append(error)


def _group_clauses(nodes: list[CommandNode]) -> list[list[CommandNode]]:
    """Group each `if` with its `elsif` and `else` clauses. Other commands stay on their own."""
    groups: list[list[CommandNode]] = []
    for node in nodes:
        if node.name in ("elsif", "else") and groups and groups[-1][-1].name in ("if", "elsif"):
            groups[-1].append(node)
        else:
            groups.append([node])
    return groups


class _Block:
    """A compiled list of commands, which retains fewer objects than a closure would."""

    __slots__ = ("_instructions", "_script_name")

    def __init__(self, instructions: tuple[_Instruction, ...], script_name: str) -> None:
        self._instructions, self._script_name = instructions, script_name

    def __call__(self, runtime: SieveRuntime) -> None:
        # A block is one flat loop, so that a rule which does not match needs no call of its own.
        skipped = line = column = 0
        try:
            for condition, statement, line, column, later_clauses in self._instructions:  # noqa: B007
                if skipped:
                    skipped -= 1
                elif condition(runtime):
                    statement(runtime)
                    skipped = later_clauses
        except ScriptError as error:
            error.locate(self._script_name, Position(line, column))
            raise
        finally:
            # The commands are counted even if `break` or `return` ends the block. The limit is
            # checked by the next `charge`, which every loop and every `include` calls.
            runtime.steps += len(self._instructions)
