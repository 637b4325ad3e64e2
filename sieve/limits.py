"""The limits on the size of a Sieve script and on the resources that it uses for one message."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

# The compiler and the compiled script are recursive. With this limit and the default of
# `max_include_depth`, the deepest script stays within Python's default recursion limit.
NESTING_MAX_DEPTH: Final = 32  # Blocks within blocks, and separately tests within tests.
ARGUMENTS_MAX: Final = 32  # Arguments of one command or test.

IDENTIFIER_MAX_CHARS: Final = 32
NUMBER_MAX: Final = 2**64 - 1
VARIABLES_MAX: Final = 255  # Variable names per script, and global variables per run.
VARIABLE_NAME_MAX_CHARS: Final = 64
MATCH_VARIABLE_MAX_INDEX: Final = 32
EXPANSION_MAX_CHARS: Final = 1 << 20  # One string or string list, after variables are expanded.
REGEX_INSTRUCTIONS_MAX: Final = 500_000  # RE2 instructions per script, about one per character.
WILDCARDS_MAX: Final = (
    50_000  # In all constant keys of a script, or in the expanded keys of a test.
)
# This total of the active script and its personal includes bounds what one message can compile.
INCLUDED_MAX_BYTES: Final = 3 << 20
COMPILE_ERRORS_MAX: Final = 20  # The compiler reports no more errors or warnings than this.


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits that the caller can change. All but the first two apply to a whole sequence.

    A step is one command, or the comparison of one key with a few hundred characters. Unlike CPU
    time, the number of steps is the same on every gateway and in every retry.
    """

    max_script_bytes: int = 1 << 20
    max_added_value_bytes: int = 2_048  # The value of one `addheader`, before it is encoded.
    max_steps: int = 1_000_000
    max_cpu_time_s: float = 1.0
    max_actions: int = 32
    max_redirects: int = 4
    max_notifications: int = 10  # Each recipient of a notification counts.
    max_includes: int = 255  # Executed `include` commands per top-level script.
    max_include_depth: int = 10  # This includes the top-level script.
    max_variable_bytes: int = 4_096  # A longer value is truncated (RFC 5229 section 6).


DEFAULT_LIMITS: Final = Limits()
