"""Builds the tables of docs/reference/roles.md from the access tables in mailraft.wire.server.

The rights in mailboxes are rules in code, so they come from the cases that test those rules.
"""

import runpy
import sys
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import Any

from mailraft.wire import errors, method_policies, principals
from mailraft.wire.server import permissions
from mailraft.wire.server.access import TABLE, Role
from mailraft.wire.server.permissions import Permission

TESTS = Path(__file__).parents[1] / "tests"
PAGE = """# Roles

{generated}

This table lists the RPCs that each role may call. The role of a certificate is the organizational
unit (OU) of its subject ([certificates](../certificates.md)). An RPC that is not listed is denied
to all roles. A router forwards each call with the role of its caller. Nodes serve all services, and
routers serve those of `mailraft.v1` and `grpc`.
"""
HEADERS = ("service", "calls", "roles")
LIMITS = """## Permissions, scopes and rights

These are the RPCs of the role `service`. A
[limited certificate](../certificates.md#limit-a-service) needs one of the marked permissions. The
column `default` is for a certificate without
`--permissions`, and the permission `all` allows every row. Some requests need further permissions:
UpdateOutOfOffice needs `read` and `send` too, as does every change of a Sieve script.

The column `scope` is for a certificate with `--domains` or `--accounts`:

- account: The account and the principal of the request must be in the scope.
- items: Each recipient, batch item or tunneled call is checked separately.
- confined: The call covers only the names in the scope.
- open, denied: The call is allowed, or denied, whatever the scope.

The column `rights` has the [rights of RFC 4314](../api.md#act-for-a-user) that a principal other
than the owner needs in the mailboxes, with one entry for each kind of request. "Any" stands for a
right that reveals the mailbox, and "owner" for a request that only the owner may make.
"""
_LIMITING = [each for each in Permission if each is not Permission.ALL]
LIMITS_HEADERS = ("call", "default", *_LIMITING, "scope", "rights")
_WITH_ITEMS = ("DeliverMessages", "Execute", "Tunnel")
# The tested cases run against a node, so they lack the RPCs that a gateway serves.
_GATEWAY_RIGHTS = {
    "SendMessage": "`send_as`, and `i` in Sent; `r` for a reply or forward; `rte` for a draft",
    "SaveDraft": "`i` in Drafts; `r` for a reply or forward; `rte` to replace a draft",
    "GetSubmission": "its own submissions, or all with `r` in Sent",
    "ListSubmissions": "its own submissions, or all with `r` in Sent",
    "CancelSubmission": "`send_as`",
    "GetSuppressionList": "`r` in Sent",
    "ListSuppressions": "`r` in Sent",
    "UpdateSuppressionList": "`send_as`, and `r` in Sent",
    "ProvisionAccount": "refuses a principal",
    "ChangePassword": "owner",
    "GetOutOfOffice": "`a` in the whole account",
    "UpdateOutOfOffice": "`a` in the whole account",
}

# The health service of grpcio lacks this RPC, so its rule only avoids a misleading denial.
_UNIMPLEMENTED = "/grpc.health.v1.Health/List"


def rows() -> Iterator[tuple[str, ...]]:
    """Yield one table row for each group of a service's RPCs that the same roles may call."""

    def order(path: str) -> tuple[bool, str, list[Role], str]:
        service, _, name = path.partition("/")
        return ".internal." in service, service, sorted(TABLE[f"/{path}"]), name

    paths = sorted((path[1:] for path in TABLE if path != _UNIMPLEMENTED), key=order)
    for (service, roles), group in groupby(
        paths, key=lambda path: (path.partition("/")[0], TABLE[f"/{path}"])
    ):
        names = ", ".join(path.partition("/")[2] for path in group)
        called_by = "all" if len(roles) == len(Role) else ", ".join(sorted(roles))
        yield f"`{service}`", names, called_by


def list_limit_rows() -> Iterator[tuple[str, ...]]:
    """Yield one table row for each RPC that a service may call."""
    sys.path.append(str(TESTS / "support"))
    rules = runpy.run_path(str(TESTS / "contract/security/test_rights_table.py"))
    certificates = [permissions.DEFAULT, *(frozenset({each}) for each in _LIMITING)]
    for path, method in method_policies.load_methods(method_policies.PUBLIC_PACKAGE).items():
        if Role.SERVICE in TABLE[path]:
            name = method.descriptor.name
            marks = (_mark_allowed(each, path) for each in certificates)
            yield name, *marks, describe_scope(method), _describe_rights(method, rules)


def describe_scope(method: method_policies.DeclaredMethod) -> str:
    """Return the word of LIMITS that states how an RPC treats the scope of a certificate."""
    descriptor = method.descriptor
    if descriptor.name in _WITH_ITEMS:
        return "items"
    if descriptor.name == "LookUpName":
        return "confined"
    if "account_id" in descriptor.input_type.fields_by_name or descriptor.client_streaming:
        return "account"
    if method.policy.applies_scope:
        return "confined"
    return "open" if method.policy.account_independent else "denied"


def _mark_allowed(granted: permissions.Permissions, path: str) -> str:
    try:
        permissions.check_method(granted, path)
    except errors.MethodNotAllowedError:
        return ""
    return "yes"


def _describe_rights(method: method_policies.DeclaredMethod, rules: dict[str, Any]) -> str:
    name = method.descriptor.name
    has_principal = principals.find_options_field(method.descriptor.input_type)
    if has_principal and method.policy.route == method.policy.ROUTE_GATEWAY:
        return _GATEWAY_RIGHTS[name]
    if name in rules["REFUSING"].split():
        return "refuses a principal"
    formats = {"mailbox": "{}", "account": "{} in the whole account", "owner": "owner"}
    entries = (
        formats[case.scope].format(f"`{case.rights}`" if case.rights else "any")
        for case in rules["CASES"]
        if case.rpc == name
    )
    return "; ".join(dict.fromkeys(entries))
