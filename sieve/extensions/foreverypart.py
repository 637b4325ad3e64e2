"""The commands `foreverypart`, `break` and `extracttext` (RFC 5703 sections 3 and 7)."""

from __future__ import annotations

from itertools import islice
from typing import Final, NoReturn

from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Tag
from mailraft.sieve.errors import LimitExceededError, quote
from mailraft.sieve.extensions.variables import (
    MODIFIER_TAGS,
    VARIABLE_NAME,
    compile_assignment,
)
from mailraft.sieve.part_loops import get_current_parts
from mailraft.sieve.runtime import CHARS_PER_STEP, SieveRuntime, Statement

LOOPS_MAX_DEPTH: Final = 4  # This counts the loops of including scripts too.
LOOP_NAME_MAX_CHARS: Final = 256  # Every `break` reads the names of its enclosing loops again.
_NAME_TAGS: Final = (Tag(":name", Kind.STRING),)


class _BreakLoop(Exception):
    """Ends the running loop at `depth`, where the outermost loop has the depth 0."""

    def __init__(self, depth: int) -> None:
        super().__init__(depth)
        self.depth = depth


def _compile_foreverypart(call: Call) -> Statement:
    if len(call.unexpanded(":name")) > LOOP_NAME_MAX_CHARS:
        raise LimitExceededError(f"the loop name is longer than {LOOP_NAME_MAX_CHARS} characters")
    call.literal(":name")  # A name with variables is an error even if no `break` refers to it.
    _check_depth(len(_list_enclosing_loops(call)))
    block = call.compile_block()

    def loop(runtime: SieveRuntime) -> None:
        current_parts = get_current_parts(runtime)
        depth = len(current_parts)
        _check_depth(depth)
        if current_parts:
            parts = list(islice(current_parts[-1].walk(), 1, None))
        else:
            parts = list(runtime.message.body.get_root().walk())
        runtime.charge(len(parts))
        try:
            for part in parts:
                current_parts[depth:] = [part]
                runtime.charge(1)
                block(runtime)
        except _BreakLoop as target:
            if target.depth != depth:
                raise
        finally:
            del current_parts[depth:]

    return loop


def _compile_break(call: Call) -> Statement:
    loops = _list_enclosing_loops(call)[::-1]
    if not loops:
        raise call.error("break is allowed only within foreverypart")
    levels = 1
    if call.has(":name"):
        name = call.literal(":name")
        names = [each.literal(":name") if each.has(":name") else None for each in loops]
        if name not in names:
            raise call.error(f"no enclosing foreverypart has the name {quote(name)}", ":name")
        levels += names.index(name)

    def break_loop(runtime: SieveRuntime) -> NoReturn:
        raise _BreakLoop(len(get_current_parts(runtime)) - levels)

    return break_loop


def _compile_extracttext(call: Call) -> Statement:
    if not _list_enclosing_loops(call):
        raise call.error("extracttext is allowed only within foreverypart")
    assign = compile_assignment(call)
    max_chars = call.number(":first") if call.has(":first") else None

    def extract(runtime: SieveRuntime) -> None:
        part = get_current_parts(runtime)[-1]
        # As in Pigeonhole, a container has no text, although `body` can search its preamble.
        text = "" if part.children else part.get_text()
        runtime.charge(1 + max(part.content_size_bytes, len(text)) // CHARS_PER_STEP)
        assign(runtime, text[:max_chars])

    return extract


def _list_enclosing_loops(call: Call) -> list[Call]:
    return [each for each in call.compiler.enclosing if each.name == "foreverypart"]


def _check_depth(enclosing_loops: int) -> None:
    if enclosing_loops >= LOOPS_MAX_DEPTH:
        raise LimitExceededError(f"foreverypart is nested more than {LOOPS_MAX_DEPTH} levels deep")


FOREVERYPART: Final = Extension(
    "foreverypart",
    commands=(
        Definition("foreverypart", _compile_foreverypart, tags=_NAME_TAGS, has_block=True),
        Definition("break", _compile_break, tags=_NAME_TAGS),
    ),
)
EXTRACTTEXT: Final = Extension(
    "extracttext",
    commands=(
        Definition(
            "extracttext",
            _compile_extracttext,
            (VARIABLE_NAME,),
            (*MODIFIER_TAGS, Tag(":first", Kind.NUMBER)),
        ),
    ),
    needs=("foreverypart", "variables"),
)
