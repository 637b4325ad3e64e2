"""Tests that the import names of earlier releases keep working."""

import importlib
import importlib.util
import subprocess
import sys
from pathlib import Path

import pytest

from mailraft.node.services import Shards
from mailraft.wire.moved_modules import MOVED_MODULES

ROOT = Path(__file__).parents[3]
# Each line of these files names a module of a release, followed by the `__all__` of a package.
RELEASES = sorted((ROOT / "tests" / "data" / "offered" / "modules").glob("*.txt"))
# These modules of 0.3.0 have no successor in the installed package. The demo is now in
# examples/demo, and the fault injection for Raft is part of the tests.
NOT_INSTALLED = {
    "mailraft.cluster.demo",
    "mailraft.cluster.demo_delivery",
    "mailraft.cluster.demo_readback",
    "mailraft.cluster.demo_replica",
    "mailraft.cluster.narrator",
    "mailraft.node.consensus.mutants",
}

MOVED = {
    "mailraft.cluster.operator": "mailraft.cluster.ops.operator",
    "mailraft.cluster.mapfile": "mailraft.cluster.control.topology.mapfile",
    "mailraft.cluster.backup.store": "mailraft.cluster.backup.format.store",
    "mailraft.wire.guard": "mailraft.wire.server.interceptor",
    "mailraft.wire.access": "mailraft.wire.server.access",
    "mailraft.wire.rpc_metrics": "mailraft.wire.server.rpc_metrics",
    "mailraft.wire.admission": "mailraft.wire.server.rate_limits",
    "mailraft.wire.draining": "mailraft.wire.server.incoming",
    "mailraft.wire.incidents": "mailraft.wire.server.call_stats",
}


@pytest.mark.parametrize("old", MOVED)
def test_an_old_name_is_the_same_module(old):
    """An old import name gives the same module object, so `except` and isinstance keep working."""
    module = importlib.import_module(old)
    assert module is importlib.import_module(MOVED[old])
    assert module.__spec__.name == MOVED[old]


@pytest.mark.slow
def test_documented_imports_work_in_a_fresh_process():
    """The imports of a program written for 0.3.0 work in a process that has imported nothing
    else.
    """
    program = (
        "from mailraft.wire.access import TABLE; from mailraft.wire import audit, slow_log\n"
        "from mailraft.cluster.local import LocalCluster, LocalOptions\n"
        "from mailraft.cluster import certs; certs.ensure, certs.issue, certs.names_of\n"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=30)


def test_shards_protocol_keeps_its_released_members():
    """An implementation of `Shards` that was written for 0.3.0 still has every required member."""
    assert {name for name in vars(Shards) if not name.startswith("_")} == {
        *("admit", "body", "cluster", "differing", "digests", "meta", "node_name", "now_s"),
        *("other_positions", "policy", "position", "replica_for_account", "replicas", "settle"),
        *("stamp_ms", "wall_ms"),
    }


def test_unknown_module_name_fails():
    """Importing a module name that never existed still raises ModuleNotFoundError."""
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("mailraft.wire.never")


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.stem)
def test_released_modules_and_exports_still_exist(release):
    """Every module name of a release can be imported, and packages keep their exports."""
    missing = []
    for line in release.read_text("utf-8").splitlines():
        name, exports = line.split(":")
        if name in NOT_INSTALLED:
            continue
        # Importing __main__ would run the command line.
        load = importlib.util.find_spec if name.endswith("__main__") else importlib.import_module
        try:
            module = load(name)
        except ImportError:
            module = None
        if module is None:
            missing.append(name)
        else:
            missing += [f"{name}.{key}" for key in exports.split() if not hasattr(module, key)]
    assert not missing, "\n".join(missing)


def test_no_old_name_hides_an_existing_module():
    """An alias takes precedence over a file, so no source file may have the name of an alias."""
    paths = [ROOT / name.replace(".", "/") for name in MOVED_MODULES]
    files = [file for path in paths for file in (path.with_suffix(".py"), path / "__init__.py")]
    assert RELEASES
    assert [file for file in files if file.exists()] == []
