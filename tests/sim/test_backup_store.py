"""Seeded histories of a backup store, in which deleted mail must leave and the size is bounded."""

from __future__ import annotations

import os
import random
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from backed_up_shard import CLUSTER
from churned_store import DAY_MS, KINDS, ChurnedStore
from mailraft.cluster.backup import compaction
from mailraft.cluster.backup.format import chunks
from mailraft.cluster.backup.format.manifest import list_backups
from mailraft.cluster.backup.verify import verify

pytestmark = pytest.mark.slow

# These are the promises of docs/backup.md.
DAYS_MAX = 30
DAYS_AFTER_KILL_MAX = 7
SIZE_FACTOR_MAX = 1.25
SEEDS = int(os.environ.get("BACKUP_STORE_SEEDS") or 4)


def collect_restorable_mail(site: ChurnedStore, keep: int) -> set[int]:
    """Return the messages that are in a backup, or in the log after one of the newest backups."""
    first_index = list_backups(site.store)[-keep:][0].shards[0].index
    logged = {number for number, index in site.indexes.items() if index > first_index}
    return site.collect_backed_up_mail() | logged


@pytest.mark.parametrize("seed", range(SEEDS))
def test_deleted_mail_leaves_and_the_size_is_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Both rules hold after each prune, and no kill of a backup or a prune damages a backup."""
    rng = random.Random(seed)
    kind = KINDS[seed % len(KINDS)]
    keep = rng.choice((1, 2, 5))
    retention = {"weekly": rng.choice((0, 3)), "monthly": rng.choice((0, 2))}
    last_logged_step = rng.choice((0, 10, 100))  # A timer takes the place of the service.
    monkeypatch.setattr(chunks, "CHUNK_BYTES_MAX", rng.choice((5_000, 20_000)))
    monkeypatch.setattr(compaction, "BATCH_BYTES_MIN", rng.choice((1, 1_000_000)))
    # In a bucket, the placeholder of a killed backup protects files for a week.
    delay_ms = DAYS_AFTER_KILL_MAX * DAY_MS if "bucket" in kind else 0
    released_ms: dict[int, int] = {}
    protected_until_ms = 0
    with closing(ChurnedStore(tmp_path, monkeypatch, kind, seed)) as site:
        site.deliver(60)
        site.back_up()
        for step in range(40):
            site.advance(rng.choice((1, 1, 3, 9)))
            if step < 28:  # Afterwards, the shard is idle.
                site.deliver(rng.randrange(8))
                count = len(site.live) // 2 if rng.random() < 0.08 else rng.randrange(3)
                site.delete(rng.sample(site.live, count))
            if step < last_logged_step:
                site.archive_log()
            if rng.random() < 0.15 and not site.run_until_killed(site.back_up, rng.randrange(12)):
                protected_until_ms = site.now_ms + delay_ms
            site.back_up()
            run_prune = partial(site.prune, keep, **retention)
            if rng.random() < 0.5 and not site.run_until_killed(run_prune, rng.randrange(30)):
                site.check_backups()
                site.back_up()
            assert run_prune().compaction_problems == ()
            site.check_backups()

            restorable = collect_restorable_mail(site, keep)
            for number in site.indexes.keys() - restorable:
                released_ms.setdefault(number, site.now_ms)
            for number in site.search_files() - restorable:
                assert site.now_ms - released_ms[number] < DAYS_MAX * DAY_MS + delay_ms, step
            if site.now_ms >= protected_until_ms:
                mail_bytes = site.measure_mail(site.collect_backed_up_mail())
                assert site.measure_bodies() <= SIZE_FACTOR_MAX * mail_bytes, step
        assert released_ms.keys() - site.search_files()
        assert verify(site.store, CLUSTER, scratch_directory=tmp_path).problems == []


@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("monthly", [0, 12])
def test_a_year_of_churn(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, monthly: int) -> None:
    """A store with 14 backups and their log stays below twice its mail, with moderate uploads.

    The mail is replaced once a year, and random messages are deleted, which affects most chunks.
    With BACKUP_STORE_MESSAGES=1200, the backups are daily. `pytest -s` shows the figures.
    """
    messages = int(os.environ.get("BACKUP_STORE_MESSAGES") or 120)
    days_per_backup = max(1, 1_200 // messages)
    replaced = round(messages * days_per_backup / 365)
    with closing(ChurnedStore(tmp_path, monkeypatch, "bucket")) as site:
        site.deliver(messages, 75_000)
        site.back_up()
        first_bytes = site.objects.written_bytes
        ratios = []
        for _ in range(365 // days_per_backup):
            site.advance(days_per_backup)
            site.deliver(replaced, 75_000)
            site.delete(site.rng.sample(site.live, replaced))
            site.archive_log()
            site.back_up()
            site.prune(14, monthly=monthly)
            mail_bytes = site.measure_mail(site.collect_backed_up_mail())
            ratios.append(sum(map(len, site.objects.values())) / mail_bytes)
        site.check_backups()
        uploaded_bytes = site.objects.written_bytes - first_bytes
        live_bytes = site.measure_mail(set(site.live))
    print(
        f"\nmonthly={monthly} live={live_bytes} in_backups={mail_bytes} ratio={ratios[-1]:.2f} "
        f"highest_ratio={max(ratios):.2f} uploaded={uploaded_bytes}"
    )
    assert max(ratios) <= 2
    assert uploaded_bytes <= 15 * live_bytes
