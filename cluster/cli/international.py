"""Lets people read and type an account in other spellings, such as a domain in Unicode."""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any

import typer

from mailraft.wire import errors
from mailraft.wire.addresses import MailAddress, ascii_domain, display_name

if TYPE_CHECKING:
    from mailraft.client import AsyncClient

# Both spellings can be accounts, so a repeated deletion or rename must not go on to the other one.
ExactAccountArgument = Annotated[
    str, typer.Argument(metavar="ACCOUNT", help="Account ID, in its exact spelling.")
]
_ACCOUNT_PARAMETERS = ("account", "accounts", "to")
_HINT_TIMEOUT_S = 5.0
_DOMAIN_PART = re.compile(r"@[\w.-]+")


def show_domains(text: str) -> str:
    """Convert the domains of addresses to Unicode for a terminal. Scripts get the stored names."""
    if "xn--" not in text or not sys.stdout.isatty():
        return text
    return _DOMAIN_PART.sub(lambda match: display_name(match[0]), text)


def has_unicode_domain(name: object) -> bool:
    """Return whether an argument is an address whose domain is not in ASCII form."""
    return isinstance(name, str) and not MailAddress.parse(name).domain.isascii()


async def find_stored_id(client: AsyncClient, name: str) -> str:
    """Return the name with its domain in ASCII form if only that is the id of an account."""
    local_part, _, domain = name.rpartition("@")
    for each in (name, f"{local_part}@{ascii_domain(domain)}"):
        try:
            await client.get_account(each)
        except errors.AccountNotFoundError:
            continue
        except errors.MailraftError:
            break  # The command reports this itself, if it needs the account.
        return each
    return name


async def suggest_stored_id(client: AsyncClient, parameters: Mapping[str, Any]) -> str:
    """Return a hint if a command names an account that is stored in another spelling, or ""."""
    from mailraft.accounts.addresses.resolver import AddressResolver

    names: list[str] = []
    for value in filter(None, map(parameters.get, _ACCOUNT_PARAMETERS)):
        names += value if isinstance(value, list) else [str(value)]
    resolver = AddressResolver(client)
    # A failed lookup must not replace the error of the command.
    with suppress(errors.MailraftError, TimeoutError):
        async with asyncio.timeout(_HINT_TIMEOUT_S):
            for name in names:
                entry = await resolver.find_name(name)
                if entry is not None and entry.is_account and entry.name != name:
                    return f"the account with this address has the ID {entry.name}"
    return ""
