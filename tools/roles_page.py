"""Builds the table of docs/reference/roles.md from the access table in
mailraft.wire.server.access.
"""

from collections.abc import Iterator
from itertools import groupby

from mailraft.wire.server.access import TABLE, Role

PAGE = """# Roles

{generated}

This table lists the RPCs that each role may call. The role of a certificate is the organizational
unit (OU) of its subject ([security.md](../security.md)). An RPC that is not listed is denied to all
roles. A router forwards each call with the role of its caller. Nodes serve all services, and
routers serve those of `mailraft.v1` and `grpc`.
"""
HEADERS = ("service", "calls", "roles")


def rows() -> Iterator[tuple[str, ...]]:
    """Yield one table row for each group of a service's RPCs that the same roles may call."""

    def order(path: str) -> tuple[bool, str, list[Role], str]:
        service, _, name = path.partition("/")
        return ".internal." in service, service, sorted(TABLE[f"/{path}"]), name

    paths = sorted((path[1:] for path in TABLE), key=order)
    for (service, roles), group in groupby(
        paths, key=lambda path: (path.partition("/")[0], TABLE[f"/{path}"])
    ):
        names = ", ".join(path.partition("/")[2] for path in group)
        called_by = "all" if len(roles) == len(Role) else ", ".join(sorted(roles))
        yield f"`{service}`", names, called_by
