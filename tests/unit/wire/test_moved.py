import importlib
import subprocess
import sys

import pytest

MOVED = {
    "mailraft.cluster.operator": "mailraft.cluster.ops.operator",
    "mailraft.cluster.mapfile": "mailraft.cluster.control.topology.mapfile",
    "mailraft.cluster.backup.store": "mailraft.cluster.backup.format.store",
    "mailraft.wire.guard": "mailraft.wire.server.interceptor",
    "mailraft.wire.access": "mailraft.wire.server.access",
    "mailraft.wire.rpc_metrics": "mailraft.wire.server.rpc_metrics",
    "mailraft.wire.admission": "mailraft.wire.server.callers",
    "mailraft.wire.draining": "mailraft.wire.server.incoming",
    "mailraft.wire.incidents": "mailraft.wire.server.observed",
}


@pytest.mark.parametrize("old", MOVED)
def test_an_old_name_is_the_same_module(old):
    """Classes are the same whichever name they came by, so `except` and isinstance go on."""
    module = importlib.import_module(old)
    assert module is importlib.import_module(MOVED[old])
    assert module.__spec__.name == MOVED[old]


def test_names_of_programs_outside():
    """What a program of 0.3.0 imports, in a process that has imported nothing else."""
    program = (
        "from mailraft.wire.access import TABLE; from mailraft.wire import audit, slow_log\n"
        "from mailraft.cluster.local import LocalCluster, LocalOptions\n"
        "from mailraft.cluster import certs; certs.ensure, certs.issue, certs.names_of\n"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=30)


def test_a_name_that_never_was():
    """No name is made up."""
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("mailraft.wire.never")
