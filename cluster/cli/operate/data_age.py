"""Describes for `mailraft unsafe recover` how old the data of the surviving replicas may be."""

from __future__ import annotations

import math

import typer

from mailraft.cluster.cli.describe import format_shard_name
from mailraft.cluster.ops.recovery import RecoveryPlan


def print_data_age(plan: RecoveryPlan) -> None:
    """Print the age of the data in the shards whose recovery may lose writes."""
    incomplete = [each for each in plan.recoverable if not each.keeps_all_writes]
    ages_ms = []
    lags_ms = []
    unknown = []
    for lost in incomplete:
        assert lost.survivor is not None
        if lost.data_age_ms is None:
            unknown.append(format_shard_name(lost.group))
        else:
            ages_ms.append(lost.data_age_ms)
            lags_ms.append(max(0, lost.data_age_ms - lost.survivor.leader_heard_ms))
    if unknown:
        typer.echo(f"The age of the surviving data is unknown for {' '.join(unknown)}.")
    if ages_ms:
        subject = "The other survivors" if unknown else "The survivors"
        typer.echo(
            f"{subject} have every write that is older than {_format_seconds(max(ages_ms))}."
        )
        typer.echo(
            f"They were at most {_format_seconds(max(lags_ms))} behind when they lost their "
            "leaders, which may have accepted writes since."
        )


def _format_seconds(time_ms: int) -> str:
    return f"{math.ceil(time_ms / 100) / 10} s"
