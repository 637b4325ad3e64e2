"""Expands the templates of Dovecot's setting `pop3_uidl_format`."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

DEFAULT_FORMAT: Final = "%08Xu%08Xv"
# RFC 1939 allows 70 characters and no space. Dovecot sends longer UIDLs and spaces too, and a
# client recognizes only the exact text.
UIDL_MAX_CHARS: Final = 255
_RFC_UIDL_MAX_CHARS: Final = 70
_UIDL: Final = re.compile(rf"[ -~]{{1,{UIDL_MAX_CHARS}}}")
_LONG_NAMES: Final = {"uid": "u", "uidvalidity": "v", "filename": "f", "guid": "g", "md5": "m"}
_MODIFIERS: Final[dict[str, Callable[[str], str]]] = {
    "L": str.lower,
    "U": str.upper,
    "R": lambda text: text[::-1],
    "X": lambda text: f"{int(text):x}" if text.isdecimal() else "0",
    "M": lambda text: hashlib.md5(
        text.encode(errors="surrogateescape"), usedforsecurity=False
    ).hexdigest(),
}
# The filter `hex` is the spelling of Dovecot 2.4, which would truncate below 8 digits.
_TOKEN: Final = re.compile(
    r"(?P<text>[!-$&-~]+|%%)"
    r"|%(?P<width>[0-9]{0,3})(?P<modifiers>[LURXM]*)(?:(?P<name>[uvfgm])|\{(?P<long>[a-z5]+)\})"
    r"|%\{(?P<filtered>uid|uidvalidity) *\| *hex(?:\((?P<digits>[89]|[1-9][0-9])\))?\}"
)


def is_valid_uidl(text: str) -> bool:
    """Return whether a text can be sent as a UIDL."""
    return _UIDL.fullmatch(text) is not None


@dataclass(frozen=True, slots=True)
class _Variable:
    """One variable of a template. A width pads if it has a leading zero, and truncates if not."""

    name: str
    modifiers: str
    width: int
    is_padded: bool

    def expand(self, value: str) -> str:
        for each in self.modifiers:
            value = _MODIFIERS[each](value)
        return value.rjust(self.width, "0") if self.is_padded else value[: self.width or None]


class UidlFormat:
    """A parsed UIDL template. `variables` holds the letters of the variables that it uses."""

    def __init__(self, template: str = DEFAULT_FORMAT) -> None:
        """Parse a template. Raises ValueError if it is malformed or cannot be expanded."""
        self.template = template
        self._parts: list[str | _Variable] = []
        position = 0
        while position < len(template):
            token = _TOKEN.match(template, position)
            if token is None or (token["long"] and token["long"] not in _LONG_NAMES):
                raise ValueError(
                    f"cannot parse {template[position:]!r}; the variables are %u, %v, %f and %g, "
                    "with an optional width and the modifiers X, L, U, R and M"
                )
            text = token["text"]
            self._parts.append(text.replace("%%", "%") if text else _build_variable(token))
            position = token.end()
        self.variables = {each.name for each in self._parts if isinstance(each, _Variable)}
        if "m" in self.variables:
            raise ValueError("%m is not supported, so these UIDLs cannot be preserved")
        if not self.variables - {"v"}:
            raise ValueError("the format gives every message the same UIDL")

    def expand(self, uid_validity: int, uid: int, file_name: str = "", guid: str = "") -> str:
        """Return the UIDL of a message."""
        values = {"v": str(uid_validity), "u": str(uid), "f": file_name, "g": guid}
        return "".join(
            [
                each if isinstance(each, str) else each.expand(values[each.name])
                for each in self._parts
            ]
        )

    def check_for_new_mail(self) -> None:
        """Raise ValueError unless the format gives each new message a UIDL that was never used.

        UIDs start again after a rename or a restore. Without the UIDVALIDITY, a client would take
        new messages for those that it has already retrieved.
        """
        whole = {
            each.name
            for each in self._parts
            if isinstance(each, _Variable)
            and (each.is_padded or not each.width)
            and "X" not in each.modifiers[1:]
        }
        if self.variables != {"u", "v"} or whole != self.variables:
            raise ValueError(
                "the format must contain %u and %v in full, and no other variable; keep the "
                "default, and pass Dovecot's format to `mailraft mail import --pop3-uidl-format`"
            )
        if len(self.expand(2**32 - 1, 2**32 - 1)) > _RFC_UIDL_MAX_CHARS:
            raise ValueError(f"a UIDL must not be longer than {_RFC_UIDL_MAX_CHARS} characters")


def _build_variable(token: re.Match[str]) -> _Variable:
    if token["filtered"]:
        return _Variable(_LONG_NAMES[token["filtered"]], "X", int(token["digits"] or 0), True)
    width = token["width"]
    name = token["name"] or _LONG_NAMES[token["long"]]
    return _Variable(name, token["modifiers"], int(width or 0), width.startswith("0"))
