"""Check that random searches have the same results with, without and with half of the search index.

Every message of the corpora is searched in a small account, and a part of them also in one account
that is large enough for the bitmaps of the unmodified index.
"""

from __future__ import annotations

import asyncio
import functools
import multiprocessing
import os
import random
import tempfile
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from unittest.mock import patch

from tests.driver.trial import Trial
from tests.system.search_index.comparison import start_comparison

from mailraft.migrate.corpus import Corpus, default_path
from mailraft.mime import message_text
from mailraft.node.search_index import ngrams

SMALL_ACCOUNT_MESSAGES = 20
LARGE_ACCOUNT_MESSAGES = 6_000
LARGE_ACCOUNT_SHARE = 0.1  # The share of the searches that runs on the large account.
SMALL_TASKS = 8  # The small accounts are divided into this many tasks, whatever --workers is.
MEMORY = Path("/dev/shm")  # The results do not depend on the cost of a flush.


def run_task(seed: str, raws: Sequence[bytes], count: int, *, large: bool) -> Counter[str]:
    """Run `count` searches of these messages on two new nodes, and return the statistics."""

    async def compare(directory: Path) -> Counter[str]:
        async with start_comparison(directory, seed) as comparison:
            if large:
                await comparison.compare_large_account(raws, count)
            else:
                starts = range(0, len(raws), SMALL_ACCOUNT_MESSAGES)
                groups = [raws[start : start + SMALL_ACCOUNT_MESSAGES] for start in starts]
                await comparison.compare_small_accounts(groups, count)
            return comparison.counts

    # Both paths share this pure function, and repeating it would take most of the time.
    parse_once = functools.cache(message_text.extract_searchable_text)
    with (
        patch.object(message_text, "extract_searchable_text", parse_once),
        patch.object(ngrams, "read_bitmap", wraps=ngrams.read_bitmap) as read_bitmap,
        tempfile.TemporaryDirectory(dir=MEMORY if MEMORY.is_dir() else None) as directory,
    ):
        counts = asyncio.run(compare(Path(directory)))
    counts[f"bitmaps read in {'the large account' if large else 'small accounts'}"] = (
        read_bitmap.call_count
    )
    return counts


def run(trial: Trial) -> None:
    """Run the comparison. A difference raises AssertionError."""
    options = trial.options
    paths = [Path(each) for each in options.corpus.split(os.pathsep) if each] or [default_path()]
    raws = [each.raw for path in paths for each in Corpus(path) if each.raw]
    print(f"the corpora have {len(raws)} messages", flush=True)
    rng = random.Random(options.seed)
    rng.shuffle(raws)
    in_large = round(options.searches * LARGE_ACCOUNT_SHARE)
    large = rng.choices(raws, k=LARGE_ACCOUNT_MESSAGES)
    # gRPC does not support fork.
    with ProcessPoolExecutor(options.workers, multiprocessing.get_context("spawn")) as pool:
        tasks = [pool.submit(run_task, f"{options.seed}/large", large, in_large, large=True)]
        for number in range(min(SMALL_TASKS, len(raws))):
            seed, part = f"{options.seed}/{number}", raws[number::SMALL_TASKS]
            count = len(range(in_large + number, options.searches, SMALL_TASKS))
            tasks.append(pool.submit(run_task, seed, part, count, large=False))
        try:
            for task in tasks:
                trial.counts.update(task.result())
        finally:
            pool.shutdown(cancel_futures=True)
