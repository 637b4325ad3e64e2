"""The search index never changes the results of a search. `make search-index` is the long run."""

from __future__ import annotations

import pytest
from tests.system.search_index.run import run_task

from mailraft.migrate.corpus import Corpus, default_path

CJK = (
    "Subject: 会議の資料\r\n\r\n明日の会\r\n議は十時です。ﾃﾞｰﾀ\r\n",
    "Subject: 회의\r\nContent-Type: text/html\r\n\r\n<p>내일 회<b>의</b>는 十時 Straße</p>\r\n",
)


@pytest.mark.slow
def test_random_searches_have_the_same_results() -> None:
    """Results are the same without the index, with a part of it and with all of it.

    This also holds after messages are moved, copied and expunged, after the account is deleted and
    created again, and after a restart.
    """
    raws = [each.raw for each in Corpus(default_path())] + [each.encode() for each in CJK]
    counts = run_task("1", raws, 60, large=False)
    assert counts["searches"] == 60
    assert 15 < counts["searches with results"] < 60
    assert counts["accounts"] > 1
    assert counts["restarts"]
    assert counts["purged messages"]
    assert counts["index lookups"] > 40
    assert counts["bitmaps read in small accounts"]
