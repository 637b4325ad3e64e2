"""The instruments that some faults need from the start of a cluster, such as proxies or strace."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Collection
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from tests.system.faults.armed import FailingDiskChild
from tests.system.faults.clocks import JumpingChild, faketime_library
from tests.system.faults.network import ProxiedCluster
from tests.system.faults.preloaded import FullDiskChild, SlowSyncsChild
from tests.system.faults.traced import TracedChild, tracing_error

from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions


class Instrument(NamedTuple):
    """A class that the cluster or its nodes must have, and the check of the programs for it."""

    base: type[LocalCluster | ChildProcess]
    # This returns the reason why the instrument does not work on this machine, if there is one.
    find_problem: Callable[[], str] = lambda: ""

    def is_installed(self, cluster: LocalCluster) -> bool:
        """Return whether a running cluster has this instrument."""
        return any(isinstance(each, self.base) for each in (cluster, *cluster.children()))


def _check_faketime() -> str:
    return "" if faketime_library() else "libfaketime is not installed (Debian package faketime)"


def _check_compiler() -> str:
    return "" if shutil.which("cc") else "the C compiler cc is not installed"


PROXIES = Instrument(ProxiedCluster)
STRACE = Instrument(TracedChild, tracing_error)
FAKETIME = Instrument(JumpingChild, _check_faketime)
SLOW_SYNCS = Instrument(SlowSyncsChild, _check_compiler)
FULL_DISK = Instrument(FullDiskChild, _check_compiler)
FAILPOINTS = Instrument(FailingDiskChild)
# Each of these wraps the command of the following ones. FAKETIME replaces LD_PRELOAD, to which the
# next two append, and FAILPOINTS replaces the command itself.
_OF_NODES = (STRACE, FAKETIME, SLOW_SYNCS, FULL_DISK, FAILPOINTS)


def build_cluster(
    directory: Path, options: LocalOptions, instruments: Collection[Instrument]
) -> LocalCluster:
    """Return a cluster with these instruments, which a node that is added later also receives."""
    cluster_class = ProxiedCluster if PROXIES in instruments else LocalCluster
    bases = tuple(each.base for each in _OF_NODES if each in instruments)
    if not bases:
        return cluster_class(directory, options)
    node_class = type("InstrumentedNode", bases, {})

    class InstrumentedCluster(cluster_class):
        def _make_node(self, node: int) -> ChildProcess:
            with patch("mailraft.cluster.local.cluster.ChildProcess", node_class):
                return super()._make_node(node)

    return InstrumentedCluster(directory, options)
