"""Runs the `mailraft` command in a process that deletes expired mail within seconds.

A node normally purges expired messages once an hour, and keeps their bodies for another hour.
"""

from __future__ import annotations

import runpy

from mailraft.node.mailstore import rules

if __name__ == "__main__":
    rules.PURGE_INTERVAL_MS = rules.BODY_GRACE_MS = 2_000
    runpy.run_module("mailraft.cluster.cli", run_name="__main__", alter_sys=True)
