"""The options and the output that `mailraft admin` and `mailraft token` share."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.quantities import parse_size_bytes
from mailraft.cluster.cli.session import CommandSession
from mailraft.cluster.cli.web_location import read_web_key
from mailraft.common.sizes import format_size

if TYPE_CHECKING:
    from mailraft.accounts.administration.authority import AdminAuthority
    from mailraft.web.records.store import WebRecordStore

WebKeyOption = Annotated[
    Path | None,
    typer.Option(
        "--key-file",
        metavar="FILE",
        help="The web key. The default is web.secret beside the certificates.",
    ),
]
ManagedDomainsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--domain", metavar="DOMAIN", help="Allow only this domain instead of all. Repeatable."
    ),
]
MaxAccountsOption = Annotated[
    int | None,
    typer.Option(min=0, help="The most accounts and team mailboxes in these domains together."),
]
MaxAliasesOption = Annotated[
    int | None, typer.Option(min=0, help="The most aliases in these domains together.")
]
MaxQuotaOption = Annotated[
    int | None,
    typer.Option(
        parser=parse_size_bytes, metavar="SIZE", help="The largest quota of an account, such as 5G."
    ),
]


def open_records(session: CommandSession, key_file: Path | None) -> WebRecordStore:
    """Return the records of the web process. Raises SettingsError if the web key is missing."""
    from mailraft.web.records.key import WebKey
    from mailraft.web.records.store import WebRecordStore

    return WebRecordStore(session.client, WebKey(read_web_key(session.connection, key_file)))


def describe_authority(authority: AdminAuthority) -> str:
    """Describe the domains and the limits of an admin or a token."""
    if authority.domains is None:
        return "all domains"
    limits = {
        "accounts": authority.max_accounts,
        "aliases": authority.max_aliases,
        "per account": authority.max_quota_bytes and format_size(authority.max_quota_bytes),
    }
    text = ", ".join(f"{value} {unit}" for unit, value in limits.items() if value is not None)
    return ", ".join(authority.domains) + (f" (at most {text})" if text else "")
