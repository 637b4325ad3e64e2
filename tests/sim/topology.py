"""Chooses whether a simulated history has a witness and a bucket."""

from __future__ import annotations

from typing import NamedTuple

from tests.driver.trial import Trial


class Topology(NamedTuple):
    witness: bool
    bucket: bool


def choose_topology(trial: Trial) -> Topology:
    """Return the topology that the options name, or else that of the seed, and count it.

    Of any nine consecutive seeds, three have a witness, three have a bucket, and one has both.
    """
    options = trial.options
    if options.witness or options.bucket or options.plain:
        topology = Topology(options.witness, options.bucket)
    else:
        topology = Topology(witness=trial.seed % 3 == 2, bucket=trial.seed // 3 % 3 == 2)
    trial.counts["histories with a witness"] += topology.witness
    trial.counts["histories with a bucket"] += topology.bucket
    return topology


def format_variables(*, witness: bool, bucket: bool) -> str:
    """Return the variables of make that select a topology."""
    return " ".join(["WITNESS=1"] * witness + ["BUCKET=1"] * bucket) or "PLAIN=1"
