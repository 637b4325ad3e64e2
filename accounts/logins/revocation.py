"""Waits until the gateways have closed the connections whose login is no longer valid."""

from __future__ import annotations

from typing import Final, NamedTuple

from mailraft.accounts.logins.gateway_sessions import query_gateways
from mailraft.client import AsyncClient
from mailraft.v1 import session_pb2
from mailraft.wire import errors

TIMEOUT_S: Final = 5.0


class RevocationResult(NamedTuple):
    """Whether all gateways have confirmed a revocation, and the warnings if they have not."""

    confirmed: bool
    warnings: list[str]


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
