"""Lets people read and type the international domain of an account in Unicode."""

from __future__ import annotations

import re
import sys
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.wire import errors
from mailraft.wire.addresses import MailAddress, ascii_domain, display_name

if TYPE_CHECKING:
    from mailraft.client import AsyncClient

# Both spellings can be accounts, so a repeated deletion or rename must not go on to the other one.
ExactAccountArgument = Annotated[
    str, typer.Argument(metavar="ACCOUNT", help="Account ID, in its exact spelling.")
]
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
