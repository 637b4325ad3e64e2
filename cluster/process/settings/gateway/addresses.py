"""The settings that map addresses to accounts, which gateways and web processes share."""

from __future__ import annotations

from typing import Annotated

from pydantic import AfterValidator, Field

from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.cluster.process.settings.fields import Domain
from mailraft.cluster.process.settings.process import ProcessSettings


def _validate_delimiter(characters: str) -> str:
    return RecipientDelimiter(characters).characters


class AddressSettings(ProcessSettings):
    """The settings that map addresses to accounts."""

    domains: list[Domain] = Field(default_factory=list)
    """Domains in which `user@domain` maps to the account `user`.

    With example.org, mail for alice@example.org goes to the account alice, unless an account is
    named after the full address. If empty, this applies to every domain.
    """
    recipient_delimiter: Annotated[str, AfterValidator(_validate_delimiter)] = "+"
    """The characters that separate a user name from an address extension, as in `alice+lists`.

    It must equal the Postfix parameter of the same name. With `+-`, either character separates.
    If empty, addresses have no extensions.
    """
