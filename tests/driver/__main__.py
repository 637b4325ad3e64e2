"""The entry point of `python -m tests.driver`."""

import gc
import os
import sys
from pathlib import Path

from tests.driver.command import main

from mailraft.wire import feature_levels

os.environ.setdefault(feature_levels.OPEN_LEVEL_VARIABLE, "1")
# The workloads import the modules of tests/support by their bare names, as they do under pytest.
sys.path.insert(1, str(Path(__file__).parents[1] / "support"))
gc.set_threshold(50_000)  # With the default, collections take an eighth of a simulation's time.
sys.exit(main(sys.argv[1:]))
