"""Gives a new account the default quota of a stored domain.

A gateway may not choose a quota, so it names the domain, and the node reads that domain's record.
"""

from __future__ import annotations

import json

from mailraft.internal.v1 import command_pb2
from mailraft.node.services import validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.names.pointers import find_pointers
from mailraft.wire import errors, feature_levels
from mailraft.wire.addresses import ascii_domain, is_valid_domain
from mailraft.wire.name_search import SUBSTITUTE_DOMAIN, get_domain


async def apply_domain_quota(
    action: command_pb2.CreateAccount, domain: str, call: HandlerCall
) -> None:
    """Replace the cluster's default quota in a command with that of a domain, if it has one."""
    feature_levels.require(feature_levels.DOMAINS, call.node.cluster.feature_level)
    encoded = ascii_domain(domain)
    is_own = get_domain(action.account_id) in ("", SUBSTITUTE_DOMAIN, encoded)
    if not (is_own and is_valid_domain(encoded)):
        raise validate.bad_field_error("quota_domain", "must be the domain of account_id")
    pointers = find_pointers(call.node)
    content = await pointers.read_domain(encoded, call.deadline_s) if pointers else b""
    try:
        record = json.loads(content or b"{}")
        default_bytes = record.get("default_quota_bytes", action.quota_bytes)
        bounds = (default_bytes, record.get("max_quota_bytes"))
        action.quota_bytes = min(filter(None, bounds), default=0)
        action.quota_messages = record.get("default_quota_messages", action.quota_messages)
    except AttributeError, TypeError, ValueError:
        raise errors.UnavailableError("the record of the domain is damaged") from None
