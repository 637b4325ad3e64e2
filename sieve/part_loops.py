"""The current MIME part of the running `foreverypart` loops, which several extensions consult."""

from __future__ import annotations

from mailraft.sieve.message_body import Part
from mailraft.sieve.runtime import SieveRuntime


def get_current_parts(runtime: SieveRuntime) -> list[Part]:
    """Return the current part of each running loop, from the outermost to the innermost.

    Included scripts share the list, so their loops are nested in those of the including script.
    """
    parts: list[Part] = runtime.extension_state.setdefault("foreverypart", [])
    return parts
