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
    named after the full address. If empty, this applies to every domain. The domains of
    `mailraft domain add` are hosted in addition, and their accounts have full addresses as names.
    """
    recipient_delimiter: Annotated[str, AfterValidator(_validate_delimiter)] = "+"
    """The characters that separate a user name from an address extension, as in `alice+lists`.

    It must equal the Postfix parameter of the same name. With `+-`, either character separates.
    If empty, addresses have no extensions. If unset, the cluster's address policy applies.
    """
    share_across_domains: bool = False
    """Whether users may share their mailboxes with the users and groups of other domains.

    If unset, the cluster's address policy applies.
    """

    def get_delimiter_override(self) -> RecipientDelimiter | None:
        """Return the configured delimiter, or None if it is left to the address policy."""
        is_set = "recipient_delimiter" in self.model_fields_set
        return RecipientDelimiter(self.recipient_delimiter) if is_set else None

    def get_sharing_override(self) -> bool | None:
        """Return `share_across_domains`, or None if it is left to the address policy."""
        is_set = "share_across_domains" in self.model_fields_set
        return self.share_across_domains if is_set else None
