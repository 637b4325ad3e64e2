"""A cluster on this machine: its processes and their folder."""

import importlib
from typing import Any


def __getattr__(name: str) -> Any:
    """Programs import these two from here; commands need only the small files beside them."""
    if name not in {"LocalCluster", "LocalOptions"}:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module("mailraft.cluster.ops.local.cluster"), name)
