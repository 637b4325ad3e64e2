"""Starts a node that only pretends to sync, which the power failure test must detect.

python unsynced.py mailraft.cluster.cli node --config ...
"""

from __future__ import annotations

import runpy
import sys

from mailraft.node.engine.rocks import RocksBackend


def _flush(self: RocksBackend) -> int:  # noqa: ARG001  # as the method that it replaces
    return 0


def main() -> None:
    """Run the given module without syncs.

    The watermark stays fixed, or it would reveal the loss.
    """
    RocksBackend.flush = _flush  # type: ignore[method-assign]
    module = sys.argv[1]
    sys.argv = sys.argv[1:]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
