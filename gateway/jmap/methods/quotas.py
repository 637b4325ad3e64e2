"""The data type Quota (RFC 9425).

A state consists of the limit and the usage of both resources, so changes need no log.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from operator import itemgetter
from types import MappingProxyType
from typing import Final, NamedTuple

from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.errors import MethodError
from mailraft.gateway.jmap.core.history import ChangedIds
from mailraft.gateway.jmap.core.queries import ListedType, ObjectTest, unsupported_condition
from mailraft.gateway.jmap.core.values import INT_MAX, JsonMembers, JsonObject
from mailraft.v1 import account_pb2

_STATE: Final = re.compile(r"Q(\d{1,20})-(\d{1,20})-(\d{1,20})-(\d{1,20})")
_NAMES: Final = {"octets": "Storage", "count": "Messages"}


class _Resource(NamedTuple):
    limit: int  # A resource without a limit has no Quota object.
    used: int


class QuotaType(ListedType):
    """The limits of an account on the size and on the number of its messages."""

    properties = (
        *("id", "resourceType", "used", "hardLimit", "scope", "name", "types"),
        *("warnLimit", "softLimit", "description"),
    )
    query_properties = properties
    sort_keys = MappingProxyType({"name": itemgetter("name"), "used": itemgetter("used")})

    async def read(
        self, ids: Sequence[str] | None, properties: Sequence[str]
    ) -> tuple[str, list[JsonObject]]:
        resources = await self._read_resources()
        quotas = [_describe(key, each) for key, each in resources.items() if each.limit]
        return _format_state(resources), quotas

    async def list_changes(self, state: str, page_size: int) -> ChangedIds:
        known = _parse_state(state)
        current = await self._read_resources()
        changed = [key for key in current if current[key] != known[key]][:page_size]
        reached = known | {key: current[key] for key in changed}
        page = ChangedIds(_format_state(reached), has_more=reached != current)
        for key in changed:
            if not current[key].limit:
                page.destroyed.append(key)
            elif known[key].limit:
                page.updated.append(key)
            else:
                page.created.append(key)
        has_same_limits = all(current[key].limit == known[key].limit for key in changed)
        page.extras["updatedProperties"] = ["used"] if has_same_limits else None
        return page

    def compile_condition(self, condition: JsonMembers, name: str) -> ObjectTest:
        if name not in ("name", "scope", "resourceType", "type"):
            raise unsupported_condition(name)
        wanted = condition.require(name, str)
        if name == "name":
            return lambda each: wanted.casefold() in each[name].casefold()
        if name == "type":
            return lambda each: wanted in each["types"]
        return lambda each: each[name] == wanted

    async def _read_resources(self) -> dict[str, _Resource]:
        resources = dict.fromkeys(_NAMES, _Resource(0, 0))
        # A client sees only the quotas of the types whose capability it uses (section 4.1).
        if limits.MAIL in self.call.context.using:
            account = (await self.account.read(account_pb2.GetAccountRequest())).account
            if account.quota.max_bytes:
                resources["octets"] = _Resource(account.quota.max_bytes, account.usage.bytes)
            if account.quota.max_messages:
                resources["count"] = _Resource(account.quota.max_messages, account.usage.messages)
        return resources


def _describe(key: str, resource: _Resource) -> JsonObject:
    return {
        "id": key,
        "resourceType": key,
        "used": resource.used,
        "hardLimit": min(resource.limit, INT_MAX),
        "scope": "account",
        "name": _NAMES[key],
        "types": ["Email"],
        "warnLimit": None,
        "softLimit": None,
        "description": None,
    }


def _format_state(resources: dict[str, _Resource]) -> str:
    return "Q" + "-".join(f"{each.limit}-{each.used}" for each in resources.values())


def _parse_state(state: str) -> dict[str, _Resource]:
    match = _STATE.fullmatch(state)
    if match is None:
        raise MethodError("cannotCalculateChanges", "the state is unknown")
    numbers = [int(each) for each in match.groups()]
    return {"octets": _Resource(*numbers[:2]), "count": _Resource(*numbers[2:])}
