"""The commands `reject` and `ereject` (RFC 5429)."""

from __future__ import annotations

from typing import Final

from mailraft.sieve.actions import Reject
from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter
from mailraft.sieve.runtime import Statement
from mailraft.sieve.text import replace_invalid_octets

_PARAMETERS: Final = (Parameter("reason", Kind.STRING),)


def _compile_reject(call: Call) -> Statement:
    get_reason = call.string("reason").map(replace_invalid_octets).get
    in_protocol = call.name == "ereject"
    return lambda runtime: runtime.actions.add(
        Reject(get_reason(runtime), in_protocol, runtime.script_index), cancels_keep=True
    )


REJECT: Final = Extension("reject", (Definition("reject", _compile_reject, _PARAMETERS),))
EREJECT: Final = Extension("ereject", (Definition("ereject", _compile_reject, _PARAMETERS),))
