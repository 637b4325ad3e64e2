"""Revokes the authority of admins and tokens over a domain that is being renamed or removed.

The old name may later belong to somebody else. The authority does not pass to the new name, because
that domain may already have other people's accounts.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import aclosing, suppress
from typing import Final

from mailraft.accounts.logins.web_documents import is_admin
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.common.errors import SettingsError
from mailraft.web.records.admins import POINTERS_PREFIX, AdminRecords
from mailraft.web.records.store import WebRecordStore
from mailraft.web.records.tokens import TOKENS_PREFIX, ApiTokens
from mailraft.wire.name_search import WEB_ACCOUNT

_TOKEN_ADVICE: Final = "; run `mailraft token create` for the new domain"  # noqa: S105
_ADMIN_ADVICE: Final = "; run `mailraft admin add` for the new domain"


async def has_admins_or_tokens(client: AsyncClient) -> bool:
    """Return whether the cluster lists any admin or token. This needs no web key."""
    with suppress(errors.AccountNotFoundError):
        for prefix in (POINTERS_PREFIX, TOKENS_PREFIX):
            found = client.list_documents(WEB_ACCOUNT, prefix, consistency=Consistency.LINEARIZABLE)
            async with aclosing(found):
                if await anext(found, None) is not None:
                    return True
    return False


async def revoke_domain(
    records: WebRecordStore, domain: str, new_names: Mapping[str, str], *, dry_run: bool = False
) -> list[str]:
    """Remove a domain from all tokens and admins, and return warnings that announce the changes.

    `domain` is in its ASCII form, and `new_names` maps its accounts to their new names. A token or
    an admin without another domain is removed. A concurrent change raises EtagMismatchError.
    Raises SettingsError if the web key cannot decrypt a record, which may then keep the domain.
    """
    return [
        *await _revoke_from_tokens(records, domain, _TOKEN_ADVICE, dry_run=dry_run),
        *await _revoke_from_admins(records, domain, new_names, _ADMIN_ADVICE, dry_run=dry_run),
    ]


async def revoke_removed_domain(
    records: WebRecordStore | None, domain: str, *, dry_run: bool
) -> list[str]:
    """Act like `revoke_domain` for a domain without a successor. None stands for no records."""
    if records is None:
        return []
    return [
        *await _revoke_from_tokens(records, domain, dry_run=dry_run),
        *await _revoke_from_admins(records, domain, {}, dry_run=dry_run),
    ]


async def _revoke_from_tokens(
    records: WebRecordStore, domain: str, advice: str = "", *, dry_run: bool
) -> list[str]:
    tokens, warnings = ApiTokens(records), []
    for name, token in (await tokens.list()).items():
        if token is None:
            raise _describe_invalid(f"the token {name}", f"token revoke {name}")
        if domain in (token.authority.domains or ()):
            is_only_domain = token.authority.domains == (domain,)
            effect = "be revoked" if is_only_domain else f"no longer manage {domain}"
            warnings.append(f"the token {name} will {effect}{advice}")
            if is_only_domain:
                await tokens.revoke(name, dry_run=dry_run)
            elif not dry_run:
                await tokens.exclude_domain(name, domain)
    return warnings


async def _revoke_from_admins(
    records: WebRecordStore,
    domain: str,
    new_names: Mapping[str, str],
    advice: str = "",
    *,
    dry_run: bool,
) -> list[str]:
    admins, warnings = AdminRecords(records), []
    valid = {each.account_id: each for each in await admins.list()}
    for name in await admins.list_names():
        if (admin := valid.get(name)) is None:
            if await is_admin(records.client, name):
                raise _describe_invalid(f"the admin {name}", f"admin remove {name}")
        elif name in new_names:  # The record is deleted together with the old account.
            warnings.append(
                f"{new_names[name]} will not be an admin until you run `mailraft admin add` for it"
            )
        elif domain in (admin.authority.domains or ()):
            is_only_domain = admin.authority.domains == (domain,)
            effect = "become an ordinary user" if is_only_domain else f"no longer manage {domain}"
            warnings.append(f"the admin {name} will {effect}{advice}")
            if is_only_domain:
                await admins.remove(name, dry_run=dry_run)
            elif not dry_run:
                await admins.exclude_domain(admin, domain)
    return warnings


def _describe_invalid(holder: str, removal: str) -> SettingsError:
    return SettingsError(
        f"{holder} is not valid under this web key, so the old domain cannot be removed from it",
        "name the cluster's web key with --key-file; if the key was replaced or the cluster "
        f"was restored, run: mailraft {removal}",
    )
