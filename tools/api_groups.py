"""Sorts the RPCs of the public API into the groups by which the reference lists them."""

from enum import Enum

from mailraft.v1.options_pb2 import MethodPolicy
from mailraft.wire.method_policies import PUBLIC_PACKAGE, load_methods

# A test compares this list with docs/inbox.md and examples/go/inbox.go.
CORE_CALLS = (
    "LogIn",
    "ResolveUser",
    "ListMailboxes",
    "QueryMessages",
    "GetDisplayThread",
    "ModifyKeywords",
    "DownloadPart",
    "MoveMessages",
    "SendMessage",
    "Watch",
    "Execute",
    "ListQueryChanges",
)
# The policies of the following calls do not reveal their group, because a service may make them.
_ADMINISTRATIVE_READS = (
    "GetAlias",
    "GetDeliveryCapabilities",
    "GetShard",
    "ListAccounts",
    "ListAliases",
    "ListNodes",
    "ListShards",
    "SearchNames",
)
_INTERNAL_CALLS = (
    "AnswerSessionQuery",
    "ListGatewayListeners",
    "PollAlarms",
    "RecordLogin",
    "ReportCertificates",
    "ReportRelayProblem",
    "ReportSendingLimit",
    "UnregisterGateway",
    "WatchFeedRange",
    "WatchSessionQueries",
)


class CallGroup(Enum):
    """The groups in the order of the reference. Each value is the heading of its group."""

    CORE = "Core calls"
    APPLICATION = "Other calls for applications"
    ADMINISTRATIVE = "Administrative calls"
    INTERNAL = "Internal calls"


def group_calls() -> dict[str, CallGroup]:
    """Return the group of each RPC by its name. Raise ValueError if a list names an unknown RPC."""
    methods = load_methods(PUBLIC_PACKAGE).values()
    groups = {method.name: _choose_group(method.name, policy) for method, policy in methods}
    if unknown := {*CORE_CALLS, *_ADMINISTRATIVE_READS, *_INTERNAL_CALLS} - groups.keys():
        raise ValueError(f"these RPCs do not exist: {', '.join(sorted(unknown))}")
    return groups


def _choose_group(name: str, policy: MethodPolicy) -> CallGroup:
    if name in CORE_CALLS:
        return CallGroup.CORE
    if name in _INTERNAL_CALLS:
        return CallGroup.INTERNAL
    is_closed_to_services = MethodPolicy.ROLE_SERVICE not in policy.roles
    only_provisions = list(policy.permissions) == [MethodPolicy.PERMISSION_PROVISION]
    if is_closed_to_services or only_provisions or name in _ADMINISTRATIVE_READS:
        return CallGroup.ADMINISTRATIVE
    return CallGroup.APPLICATION
