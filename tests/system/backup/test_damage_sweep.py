"""Removes, truncates and corrupts each kind of file of a backup store, in each position."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

import pytest

from damage_sweep import iter_cases, open_directory, run_sweep
from mailraft.cluster.backup.stores.bucket import BucketStore
from mailraft.cluster.backup.stores.key_file import create_key_file
from seaweedfs import BUCKET, run_seaweedfs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


def open_prefix(server, name):
    """Return the location of a store in the bucket, and that store."""
    return f"s3://{BUCKET}/{name}", BucketStore(server.open(name))


@pytest.mark.parametrize("store", ["directory", "bucket", "encrypted-bucket", "without-log"])
async def test_every_result_is_exact_or_refused(store, tmp_path, monkeypatch):
    """A failure names its cause and changes no mail, and the next backup can be restored."""
    key_file = tmp_path / "key" if "encrypted" in store else None
    if key_file is not None:
        create_key_file(key_file)
    has_log = store != "without-log"
    cases = list(iter_cases(is_encrypted=key_file is not None))
    if not has_log:
        cases = [each for each in cases if each.kind in ("manifest", "state", "bodies")]
    with ExitStack() as stack:
        open_raw = partial(open_directory, tmp_path)
        if "bucket" in store:
            server = stack.enter_context(run_seaweedfs(tmp_path / "weed", monkeypatch))
            open_raw = partial(open_prefix, server)
        sweep = await run_sweep(tmp_path, open_raw, cases, key_file=key_file, has_log=has_log)
    print(f"\n{store}: {len(cases)} cases, {sweep.exact} exact restores, {sweep.refused} refused")
    assert sweep.exact > sweep.refused > 0
