"""Decides whether a login is revoked, and waits until the gateways have closed its connections."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from mailraft.accounts.logins.gateway_sessions import query_gateways
from mailraft.client import AsyncClient
from mailraft.v1 import login_pb2, session_pb2
from mailraft.wire import errors

TIMEOUT_S: Final = 5.0
ACCOUNT_DISABLED: Final = "The account was disabled"
PASSWORD_REVOKED: Final = "The password was changed or revoked"  # noqa: S105 - not a password


class RevocationResult(NamedTuple):
    """Whether all gateways have confirmed a revocation, and the warnings if they have not."""

    confirmed: bool
    warnings: list[str]


def find_revocation(
    state: login_pb2.GetLoginStateResponse, modseq: int, password_name: str | None
) -> str | None:
    """Return why a login at the account's MODSEQ `modseq` is revoked, or None if it is valid.

    `password_name` is None if the login has not used a password of this account in the store.
    """
    if state.disabled or state.disabled_modseq > modseq:
        return ACCOUNT_DISABLED
    if password_name is not None and state.password_modseqs.get(password_name, math.inf) > modseq:
        return PASSWORD_REVOKED
    return None


async def confirm_revocation(
    client: AsyncClient, account_id: str, operator: AsyncClient | None
) -> RevocationResult:
    """Ask all gateways to check the connections of an account after a change of its logins.

    Only an `operator` may ask. The gateways close those connections by themselves, so a missing
    confirmation is not an error.
    """
    query = session_pb2.SessionQuery(
        action=session_pb2.SESSION_ACTION_RECHECK, account_pattern=account_id
    )
    try:
        await client.list_relays()
        if operator is None:
            return RevocationResult(False, [])
        survey = await query_gateways(operator, query, TIMEOUT_S)
    except errors.FeatureNotEnabledError as error:
        return RevocationResult(False, [f"existing connections stay open, because {error.message}"])
    except errors.PermissionDeniedError:
        return RevocationResult(False, [])
    except errors.MailraftError as error:
        return RevocationResult(False, [f"the gateways could not be asked to confirm: {error}"])
    warnings = [
        f"the gateway {each.name} has not confirmed, because {each.failure}; it closes the "
        "connections as soon as it reaches the cluster again"
        for each in survey.reports
        if each.failure
    ]
    return RevocationResult(not warnings, warnings)
