"""The commands `mailraft node`, `router`, `gateway` and `web`, which each run one process."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.output import Output, report_errors

if TYPE_CHECKING:
    from mailraft.cluster.process.settings import (
        GatewaySettings,
        NodeSettings,
        ProcessSettings,
        RouterSettings,
        WebSettings,
    )

ConfigOption = Annotated[
    Path | None,
    typer.Option(
        "--config",
        metavar="FILE",
        help="Configuration file (TOML). MAILRAFT_* environment variables override it.",
        show_default=False,
    ),
]
ParentOption = Annotated[bool, typer.Option("--with-parent", hidden=True)]


def node(config: ConfigOption = None, with_parent: ParentOption = False) -> None:
    """Run one storage node until SIGTERM or Ctrl-C.

    Example: mailraft node --config /etc/mailraft/node-1.toml
    """
    from mailraft.cluster.process import operating_system, settings

    with report_errors(Output.TABLE):
        operating_system.require_linux()

    def run(loaded: NodeSettings) -> int:
        from mailraft.cluster.process import compose

        return compose.run_node(loaded)

    _run(settings.NodeSettings, config, with_parent, run)


def router(config: ConfigOption = None, with_parent: ParentOption = False) -> None:
    """Run a router until SIGTERM or Ctrl-C.

    Example: mailraft router --config /etc/mailraft/router.toml
    """
    from mailraft.cluster.process import settings

    def run(loaded: RouterSettings) -> int:
        from mailraft.cluster.process import compose

        return compose.run_router(loaded)

    _run(settings.RouterSettings, config, with_parent, run)


def gateway(config: ConfigOption = None, with_parent: ParentOption = False) -> None:
    """Run an IMAP and LMTP gateway until SIGTERM or Ctrl-C.

    Example: mailraft gateway --config /etc/mailraft/gateway.toml
    """
    from mailraft.cluster.process import settings

    def run(loaded: GatewaySettings) -> int:
        from mailraft.cluster.process import compose

        return compose.run_gateway(loaded)

    _run(settings.GatewaySettings, config, with_parent, run)


def web(config: ConfigOption = None, with_parent: ParentOption = False) -> None:
    """Serve the web pages and the provisioning API until SIGTERM or Ctrl-C.

    Example: mailraft web --config /etc/mailraft-web/web.toml
    """
    from mailraft.cluster.process import settings
    from mailraft.cluster.process.settings.fields import find_missing_web_module

    if missing := find_missing_web_module():  # Report this before any error in the settings.
        raise ModuleNotFoundError(name=missing)

    def run(loaded: WebSettings) -> int:
        from mailraft.cluster.process import compose

        return compose.run_web(loaded)

    _run(settings.WebSettings, config, with_parent, run)


def _run[S: "ProcessSettings"](
    kind: type[S], config: Path | None, with_parent: bool, run: Callable[[S], int]
) -> None:
    from mailraft.cluster.local import child
    from mailraft.cluster.process import settings

    if with_parent:
        child.stop_with_parent()
    with report_errors(Output.TABLE):
        status = run(settings.load(kind, config))
    raise typer.Exit(status)
