"""Measure the CPU cost of each layer of a delivery, and optionally check for regressions.

Costs are CPU time of all threads, so machine load has little effect. They are given in thousandths
of a reference workload that is measured alternately with each layer, and the best of many short
rounds counts. A delivery pays for the client, prepare and handler layers once, and for apply and
engine on every replica.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from bench.micro.layers import NATIVE_LAYERS, Layer, layers
from bench.micro.reference import reference
from mailraft.node.native.library import core

RECORDED = Path(__file__).with_name("recorded.json")
ROUNDS = 12
ROUND_S = 0.05
# A layer has regressed if its cost exceeds the recorded cost by this factor, which is above the
# noise of a loaded machine.
REGRESSION_FACTOR = 1.5


async def measure(by_name: dict[str, Layer]) -> dict[str, float]:
    """Return each layer's cost per delivery, in thousandths of the reference workload."""
    units: dict[str, float] = {}
    for name, layer in by_name.items():
        for _ in range(3):
            await layer.run()
        own_s, reference_s = float("inf"), float("inf")
        for _ in range(ROUNDS):
            reference_s = min(reference_s, await _round(_reference))
            own_s = min(own_s, await _round(layer.run))
        units[name] = 1000 * own_s / reference_s
    return units


async def _reference() -> int:
    reference()
    return 1


async def _round(run: Callable[[], Awaitable[int]]) -> float:
    """Repeat `run` for one round, and return the CPU seconds per unit."""
    done, start_s = 0, time.process_time()
    while time.process_time() - start_s < ROUND_S:
        done += await run()
    return (time.process_time() - start_s) / done


def regressions(recorded: dict[str, float], measured: dict[str, float]) -> list[str]:
    """Describe each layer that has regressed, or that is missing from either mapping."""
    problems = [f"{name}: recorded, not measured" for name in recorded.keys() - measured.keys()]
    problems += [f"{name}: measured, not recorded" for name in measured.keys() - recorded.keys()]
    for name in sorted(recorded.keys() & measured.keys()):
        times = measured[name] / recorded[name]
        if times > REGRESSION_FACTOR:
            problems.append(
                f"{name}: {times:.2f} times what was recorded (at most {REGRESSION_FACTOR})"
            )
    return sorted(problems)


def table(measured: dict[str, float], recorded: dict[str, float]) -> str:
    """Format the measured and recorded costs with one line per layer."""
    lines = [f"{'layer':22} {'cost':>7} {'recorded':>9} {'ratio':>6}   (1000 = the reference)"]
    for name, cost in measured.items():
        before = recorded.get(name)
        comparison = f"{before:9.1f} {cost / before:6.2f}" if before else f"{'-':>9} {'-':>6}"
        lines.append(f"{name:22} {cost:7.1f} {comparison}")
    return "\n".join(lines)


def recorded_costs() -> dict[str, float]:
    """Return the recorded costs of the layers that this installation can measure."""
    missing = NATIVE_LAYERS if core.unavailable_reason else ()
    costs = json.loads(RECORDED.read_text())
    return {name: cost for name, cost in costs.items() if name not in missing}


async def _measure_all() -> dict[str, float]:
    async with layers() as by_name:
        return await measure(by_name)


def main(arguments: Sequence[str]) -> int:
    """Run the microbenchmarks. With --check, return 1 if a layer has regressed."""
    parser = argparse.ArgumentParser(prog="bench micro", description=__doc__)
    parser.add_argument("--check", action="store_true", help="exit with 1 on a regression")
    parser.add_argument("--record", action="store_true", help="rewrite bench/micro/recorded.json")
    options = parser.parse_args(arguments)
    if core.unavailable_reason:
        if options.record:
            parser.error(f"--record needs the native core: {core.unavailable_reason}")
        print(f"the native core is not measured: {core.unavailable_reason}")
    recorded = recorded_costs()
    measured = asyncio.run(_measure_all())
    print(table(measured, recorded))
    if options.record:
        rounded = {name: round(cost, 1) for name, cost in measured.items()}
        RECORDED.write_text(json.dumps(rounded, indent=2) + "\n")
    if not options.check:
        return 0
    problems = regressions(recorded, measured)
    for line in problems:
        print(f"REGRESSED  {line}")
    return 1 if problems else 0
