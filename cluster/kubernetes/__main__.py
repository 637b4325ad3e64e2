"""Runs one task of the Helm chart: `python -m mailraft.cluster.kubernetes TASK RELEASE`."""

from __future__ import annotations

import argparse
import asyncio
import logging
import sys

from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.cluster.kubernetes.api import KubernetesApi
from mailraft.cluster.kubernetes.certificates import ensure_secrets
from mailraft.cluster.kubernetes.release import HelmRelease, parse_release
from mailraft.cluster.kubernetes.rolling_update import update_nodes
from mailraft.cluster.kubernetes.scale_down import decommission_surplus_nodes
from mailraft.cluster.ops.operator import AdminClient
from mailraft.wire.errors import MailraftError

# This covers an election, and a node whose new address is not yet in the DNS.
CALL_DEADLINE_S = 60.0


def main() -> ExitCode:
    """Run the task that the arguments name, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m mailraft.cluster.kubernetes")
    parser.add_argument("task", choices=("certificates", "scale-down", "rolling-update"))
    parser.add_argument("release", help="The description of the Helm release, as JSON.")
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    try:
        asyncio.run(_run(arguments.task, parse_release(arguments.release)))
    except ClusterError as error:
        hint = f": {error.hint}" if error.hint else ""
        sys.stderr.write(f"error: {error.message}{hint}\n")
        return error.exit_code
    except MailraftError as error:
        sys.stderr.write(f"error: {error.message} ({error.name})\n")
        return ExitCode.FAILED
    return ExitCode.OK


async def _run(task: str, release: HelmRelease) -> None:
    api = KubernetesApi.from_pod()
    if task == "certificates":
        ensure_secrets(api, release)
        return
    first, *others = release.seeds
    admin = AdminClient(first, release.credentials, deadline_s=CALL_DEADLINE_S, fallbacks=others)
    async with admin:
        if task == "scale-down":
            await decommission_surplus_nodes(api, admin, release)
        else:
            await update_nodes(api, admin, release)


if __name__ == "__main__":
    sys.exit(main())
