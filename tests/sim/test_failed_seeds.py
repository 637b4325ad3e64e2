"""Repeats the seeds in failed_seeds.txt, and checks the command that runs all simulators."""

from __future__ import annotations

import logging
import shlex
from collections import Counter
from pathlib import Path

import pytest
from tests.driver.command import main, parse_options
from tests.driver.runner import run_trial
from tests.driver.trial import Trial
from tests.driver.workloads import WORKLOADS
from tests.sim import run_all, run_quorum_reads
from tests.sim.topology import choose_topology

LINES = Path(__file__).with_name("failed_seeds.txt").read_text().splitlines()
FAILED = list(filter(None, (shlex.split(each, comments=True) for each in LINES)))


@pytest.fixture(autouse=True)
def enable_logging_again():
    """Undo what the simulators do to the process."""
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.parametrize("words", FAILED, ids=" ".join)
def test_a_seed_that_once_failed_passes(words: list[str]) -> None:
    """No guarantee is violated in its history."""
    name, seed, *options = words
    workload = WORKLOADS[name]
    assert not run_trial(workload, parse_options(workload, options), int(seed)).violations


def test_a_failure_of_one_simulator_names_its_command(monkeypatch, capsys) -> None:
    """All other simulators still run on the seed, and the command fails."""
    monkeypatch.setattr(run_quorum_reads, "run", lambda trial: trial.fail("a stale read"))
    assert main(["new-seeds", "--seed", "1", "--seeds", "1", "--workers", "1"]) == 1
    output = capsys.readouterr().out
    assert output.count("to repeat it alone") == 1
    assert "make test SUITE=quorum-sim SEED=1 SEEDS=1" in output
    assert all(f"1 histories of {each.name}" in output for each in run_all.SIMULATORS)


def test_the_seed_decides_the_topology_unless_an_option_does() -> None:
    """A third of the seeds has a witness, and independently a third has a bucket."""

    def count(*words: str) -> Counter[tuple[bool, bool]]:
        options = parse_options(WORKLOADS["disasters"], words)
        return Counter(choose_topology(Trial(seed, options)) for seed in range(100, 109))

    assert count() == {(False, False): 4, (True, False): 2, (False, True): 2, (True, True): 1}
    assert count("--bucket") == {(False, True): 9}
    assert count("--plain") == {(False, False): 9}
