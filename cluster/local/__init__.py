"""Runs a cluster as child processes on this machine, with all its files in one directory."""

import importlib
from typing import Any


def __getattr__(name: str) -> Any:
    """Import LocalCluster and LocalOptions lazily, because most CLI commands need only the
    lightweight modules of this package.
    """
    if name not in {"LocalCluster", "LocalOptions"}:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module("mailraft.cluster.local.cluster"), name)
