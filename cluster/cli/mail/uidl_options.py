"""The options of `mail import` and `mail export` that concern POP3 UIDLs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.errors import SettingsError

if TYPE_CHECKING:
    from mailraft.migrate.imports.state import ImportState, UidlOptions

IMAP_UIDL_NOTE = (
    "IMAP does not reveal POP3 UIDLs that the server has saved, as Dovecot does with "
    "pop3_save_uidl; to preserve those, import the Maildir instead"
)

SourceUidlFormatOption = Annotated[
    str,
    typer.Option(
        "--pop3-uidl-format",
        metavar="FORMAT",
        help="Dovecot's pop3_uidl_format, such as %f, if it differs from that of the gateways. "
        "Requires --keep-uids; later runs use it too.",
    ),
]
ReuseXuidlOption = Annotated[
    bool | None,
    typer.Option(
        "--pop3-reuse-xuidl/--no-pop3-reuse-xuidl",
        help="Take POP3 UIDLs from X-UIDL header fields, as Dovecot does with pop3_reuse_xuidl. "
        "Requires --keep-uids; later runs do so too.",
    ),
]
GatewayUidlFormatOption = Annotated[
    str,
    typer.Option(
        "--pop3-uidl-format",
        metavar="FORMAT",
        help="The gateways' pop3_uidl_format, if it is not the default. It determines the POP3 "
        "UIDLs of an account that was renamed or restored.",
    ),
]


def check_uidl_format(template: str, *, for_new_mail: bool = False) -> str:
    """Return the value of --pop3-uidl-format. Raises SettingsError if it is invalid."""
    from mailraft.accounts.uidls.uidl_format import DEFAULT_FORMAT, UidlFormat

    try:
        parsed = UidlFormat(template or DEFAULT_FORMAT)
        if for_new_mail:
            parsed.check_for_new_mail()
    except ValueError as error:
        raise SettingsError(f"--pop3-uidl-format: {error}") from None
    return template


def build_uidl_options(template: str, reuse_xuidl: bool | None) -> UidlOptions | None:
    """Return the UIDL options of an import, or None if those of earlier runs apply."""
    from mailraft.migrate.imports.state import UidlOptions

    if not template and reuse_xuidl is None:
        return None
    return UidlOptions(check_uidl_format(template), reuse_xuidl)


def needs_guids(state: ImportState) -> bool:
    """Return whether the UIDL format of an import contains %g."""
    from mailraft.accounts.uidls.uidl_format import UidlFormat

    template = state.get_uidl_options().uidl_format
    return bool(template) and "g" in UidlFormat(template).variables
