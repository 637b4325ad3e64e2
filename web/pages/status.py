"""The status page, which shows the health of the cluster."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from mailraft.web.core.context import WebContext
from mailraft.web.core.errors import WebError
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.status import HostSummary, OverallHealth

ROUTES: Final = WebRoutes()
# These limits bound the size of the page. Whatever has a problem is shown first.
DRAWN_SHARDS_MAX: Final = 1024
DRAWN_REPLICAS_MAX: Final = 600
EXPANDED_HOSTS_MAX: Final = 9


@ROUTES.get("/admin/status", RouteAccess.ADMIN)
async def show_status(context: WebContext) -> web.Response:
    if context.options.status is None:
        raise WebError(404, "This web process does not report the status of the cluster.")
    report = await context.options.status()
    nodes = [node for host in report.hosts for node in host.nodes]
    hosts = sorted(report.hosts, key=_is_healthy)
    expanded = max(EXPANDED_HOSTS_MAX, sum(not _is_healthy(each) for each in hosts))
    shards = sorted(report.shards, key=lambda each: -list(OverallHealth).index(each.health))
    return context.render(
        "admin/status.html",
        report=report,
        nodes=nodes,
        hosts=hosts[:expanded],
        other_hosts=hosts[expanded:],
        shards=shards[:DRAWN_SHARDS_MAX],
        draws_replicas=sum(len(each.replicas) for each in nodes) <= DRAWN_REPLICAS_MAX,
    )


def _is_healthy(host: HostSummary) -> bool:
    return all(
        node.is_reachable
        and not (node.disk and node.disk.is_nearly_full)
        and all(each.is_live for each in node.replicas)
        for node in host.nodes
    )
