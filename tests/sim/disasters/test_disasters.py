"""Random histories of two and three disasters, MAILRAFT_DISASTERS of them, and known faults that
they have to find when those are brought back.
"""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from tests.sim.disasters.histories import draw_plan, run
from tests.sim.disasters.mutants import MUTANTS, Mutant, find
from tests.sim.disasters.run import story
from tests.sim.disasters.shrink import shrink

SEEDS = int(os.environ.get("MAILRAFT_DISASTERS", "30"))
MUTANT_SEEDS = 40

TELLS = """
from tests.sim.disasters.histories import draw_plan, run
print(*run(draw_plan(7)).story, sep="\\n")
"""


def test_acknowledged_mail_is_accounted_for() -> None:
    """After crashes, damage, lost majorities, backups and restores in any order every mail is there
    with its bytes, or was lost as the rules say; backups give what they should; nothing that a
    client knows a mail by stands for another.
    """
    for seed in range(SEEDS):
        found = run(draw_plan(seed))
        if found.fault is not None:
            pytest.fail(story(shrink(found)))


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.what)
def test_a_known_fault_is_found(mutant: Mutant) -> None:
    """Each fault that there was shows within few histories of the events that lead to it."""
    assert find(mutant, MUTANT_SEEDS) is not None


def test_same_seed_same_story_in_another_process() -> None:
    """A history is its seed: a fault can be looked at again anywhere."""
    asked = [sys.executable, "-c", TELLS]
    paths = os.pathsep.join(filter(None, sys.path))
    stories = [
        subprocess.run(
            asked,
            check=True,
            capture_output=True,
            text=True,
            env={**os.environ, "PYTHONHASHSEED": number, "PYTHONPATH": paths},
        ).stdout
        for number in ("1", "2")
    ]
    assert stories[0] == stories[1]
    assert stories[0].count("\n") > 10
