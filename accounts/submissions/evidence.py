"""Decides whether a refusal or a report is evidence about the address to which mail was sent.

That address may be an alias, or may forward its mail. What happens to one of its targets says
nothing about the others. In doubt there is no evidence, because an address that stays off a
suppression list only receives a further message.

Reports are not authenticated. Checking their DKIM signature or their host was rejected, because
that fails for forwarded mail, and many bounces are not signed. A return path for each recipient
would need one SMTP transaction for each.
"""

from __future__ import annotations

import re
from typing import Final

from mailraft.mime.delivery_reports import ReportedRecipient, StatusNotification
from mailraft.mime.report_text import list_blamed_addresses
from mailraft.mime.status_codes import is_bad_address
from mailraft.wire.addresses import fold

# A provider replaces the local part with a placeholder or with a hash (RFC 6590).
_REDACTED_LOCAL_PART: Final = re.compile(
    r"|x{3,}|.*(?:redacted|\*).*|[0-9a-f]{16,}|[0-9a-z+/]{20,}=+"
)
_REDACTED_DOMAIN: Final = re.compile(r"|example\.com|.*(?:redacted|\*).*")


def blames_address(address: str, status_code: str, diagnostic: str) -> bool:
    """Return whether a failure says that this address, and no other one, accepts no mail."""
    if not is_bad_address(status_code, diagnostic):
        return False
    return all(_is_same_mailbox(each, address) for each in list_blamed_addresses(diagnostic))


def is_bounce_of(address: str, report: StatusNotification) -> bool:
    """Return whether a bounce says that the only recipient of a message accepts no mail.

    A result for anybody else shows that a server has expanded the address.
    """
    return all(_is_failure_of(address, each) for each in report.recipients)


def is_complaint_by(address: str, report: StatusNotification) -> bool:
    """Return whether a complaint names nobody except the only recipient of a message."""
    named = [each.final_address for each in report.recipients]
    return all(_is_same_mailbox(each, address) or _may_conceal(each, address) for each in named)


def _is_failure_of(address: str, result: ReportedRecipient) -> bool:
    if result.action != "failed" or result.is_expanded:
        return False
    if not _is_same_mailbox(result.final_address or result.original_address, address):
        return False
    return blames_address(address, result.status_code, result.diagnostic)


def _is_same_mailbox(reported: str, address: str) -> bool:
    """Return whether a server has named an address, with or without its extension."""
    local_part, _, domain = fold(address).rpartition("@")
    user = local_part.partition("+")[0]
    return fold(reported) in (f"{local_part}@{domain}", f"{user}@{domain}")


def _may_conceal(reported: str, address: str) -> bool:
    """Return whether a reported address can be the redacted form of an address."""
    local_part, _, domain = fold(reported).partition("@")
    if not _REDACTED_LOCAL_PART.fullmatch(local_part):
        return False
    return fold(address).endswith(f"@{domain}") or _REDACTED_DOMAIN.fullmatch(domain) is not None
