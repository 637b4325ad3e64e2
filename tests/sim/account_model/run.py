"""Runs the model test of renames and restores: `make account-model MINUTES=60 SEED=7`.

A seed determines the operations. Their interleaving with a command also depends on timing.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import secrets
import sys
import tempfile
import time
import traceback
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path

from tests.sim.account_model.scenario import CALL_DEADLINE_S, DOMAINS, Scenario

from filtered_mail import run_filtering_gateway
from mailraft.client import AsyncClient, Consistency
from three_nodes import ThreeNodes

COMMANDS = 12
LOG_LINES = 50


async def run_scenario(directory: Path, seed: int, commands: int, counts: Counter) -> str:
    """Run one scenario on a new cluster with two gateways, and return its fault or ""."""
    nodes = ThreeNodes(directory, shards=3)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(_stop_nodes, nodes)
        for number in (1, 2, 3):
            await nodes.start(number)
        addresses = [node.address for node in nodes.map.nodes]
        # The user must see what the gateways and the administrator wrote in other sessions.
        client = AsyncClient(
            addresses,
            insecure=True,
            deadline_s=CALL_DEADLINE_S,
            reads={"consistency": Consistency.LINEARIZABLE},
        )
        await stack.enter_async_context(client)
        # A quota warning would be a message that the model does not have.
        options = {"domains": DOMAINS, "quota_warning_percentages": ()}
        gateways = [
            await stack.enter_async_context(run_filtering_gateway(address, **options))
            for address in addresses[:2]
        ]
        scenario = Scenario(nodes, client, gateways, directory, seed, counts)
        try:
            await scenario.run(commands)
        except Exception:  # noqa: BLE001  # A command that fails is a fault too.
            transcript = "\n".join(scenario.log[-LOG_LINES:])
            return f"seed {seed}:\n{transcript}\n{traceback.format_exc(-6)}"
    return ""


async def _stop_nodes(nodes: ThreeNodes) -> None:
    for number in list(nodes.running):
        await nodes.stop(number)


def main() -> int:
    """Run scenarios with consecutive seeds until the time is up."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=1.0, help="0 runs one scenario")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9))
    parser.add_argument("--commands", type=int, default=COMMANDS, help="commands per scenario")
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    counts, seed = Counter(faults=0), arguments.seed
    end_s = time.monotonic() + 60 * arguments.minutes
    while seed == arguments.seed or time.monotonic() < end_s:
        with tempfile.TemporaryDirectory(prefix="account-model-") as directory:
            fault = asyncio.run(run_scenario(Path(directory), seed, arguments.commands, counts))
        if fault:
            counts["faults"] += 1
            print(fault)
        totals = ", ".join(f"{count} {name}" for name, count in sorted(counts.items()))
        print(f"seeds {arguments.seed} to {seed}: {totals}", flush=True)
        seed += 1
    return int(bool(counts["faults"]))


if __name__ == "__main__":
    sys.exit(main())
