"""Evaluates the JSON pointers in result references and patches (RFC 8620 sections 3.7, 5.3)."""

from __future__ import annotations

import copy
import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Any, Final

from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.errors import MethodError, SetError, invalid_argument
from mailraft.gateway.jmap.core.request import Invocation
from mailraft.gateway.jmap.core.values import JsonObject, encode_json

_INDEX: Final = re.compile(r"0|[1-9][0-9]{0,8}")
_PATCH_LEVELS_MAX: Final = 4  # No data type has more levels of objects.


def split_pointer(path: str) -> list[str]:
    """Return the unescaped tokens of a pointer that lacks its leading slash (RFC 6901)."""
    escaped = path.split("/", limits.JSON_DEPTH_MAX)
    return [each.replace("~1", "/").replace("~0", "~") for each in escaped]


class ResultReferences:
    """The responses of one request, to which its later calls can refer."""

    def __init__(self) -> None:
        self.responses: list[Invocation] = []
        # Without this limit, each call could multiply the size of the previous response.
        self._remaining_bytes = limits.REQUEST_MAX_BYTES

    def resolve(self, arguments: JsonObject) -> JsonObject:
        """Return the arguments of a call with the value of each reference."""
        references = [each for each in arguments if each.startswith("#")]
        if len(references) > limits.REFERENCES_PER_CALL_MAX:
            raise _refuse(f"a call can have at most {limits.REFERENCES_PER_CALL_MAX} references")
        resolved = dict(arguments)
        for key in references:
            name = key[1:]
            if name in arguments:
                raise invalid_argument(name, "is given both as a value and as a reference")
            self._check_size()
            resolved[name] = self._look_up(resolved.pop(key))
            self._remaining_bytes -= len(encode_json(resolved[name]))
            self._check_size()
        return resolved

    def _check_size(self) -> None:
        if self._remaining_bytes < 0:
            raise _refuse("the values of the references together exceed maxSizeRequest")

    def _look_up(self, reference: object) -> Any:
        match reference:
            case {"resultOf": str(call_id), "name": str(name), "path": str(path)}:
                response = next((each for each in self.responses if each.call_id == call_id), None)
            case _:
                raise _refuse("a reference needs the strings resultOf, name and path")
        if response is None or response.name != name:
            raise _refuse(f"the call {call_id} has no earlier response named {name}")
        root, *tokens = split_pointer(path)
        if root:
            raise _refuse("a path must begin with a slash")
        return _evaluate(response.arguments, tokens)


def _evaluate(value: Any, tokens: Sequence[str]) -> Any:
    for position, token in enumerate(tokens):
        if isinstance(value, dict) and token in value:
            value = value[token]
        elif isinstance(value, list) and token == "*":  # noqa: S105 - not a password
            flattened = []
            for item in value:
                result = _evaluate(item, tokens[position + 1 :])
                flattened.extend(result if isinstance(result, list) else [result])
            return flattened
        elif isinstance(value, list) and _INDEX.fullmatch(token) and int(token) < len(value):
            value = value[int(token)]
        else:
            raise _refuse(f"the response has no member {token}")
    return value


def _refuse(description: str) -> MethodError:
    return MethodError("invalidResultReference", description)


def apply_patch(current: JsonObject, patch: JsonObject) -> JsonObject:
    """Return the properties that a PatchObject changes, with None for those that it resets."""
    if any(key.count("/") >= _PATCH_LEVELS_MAX for key in patch):
        raise SetError("invalidPatch", f"a path can have at most {_PATCH_LEVELS_MAX} levels")
    paths = {key: split_pointer(key) for key in patch}
    for shorter, longer in pairwise(sorted(paths.values())):
        if longer[: len(shorter)] == shorter:
            raise SetError("invalidPatch", f"{'/'.join(shorter)} is the prefix of another path")
    patched = copy.deepcopy(current)
    for key, (*parents, last) in paths.items():
        holder: Any = patched
        for token in parents:
            holder = holder.get(token)
            if not isinstance(holder, dict):
                raise SetError("invalidPatch", f"{key} does not point into an object")
        if patch[key] is None and parents:
            holder.pop(last, None)
        else:
            holder[last] = patch[key]
    return {key: new for key, new in patched.items() if key not in current or current[key] != new}
