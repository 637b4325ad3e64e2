"""Tests of the rules by which the ageing suite tells growth from fluctuation."""

import pytest
from tests.system.ageing import growth
from tests.system.ageing.census import classify_path, classify_series, measure_row

from mailraft.internal.v1.cold_pb2 import ColdShardRecord
from mailraft.node.engine import keys
from mailraft.node.mailstore.cold.commands import RECENT_CLAIMS

QUARTERS = range(20)


@pytest.mark.parametrize(
    ("measure", "values", "grows"),
    [
        ("rows document/web", [6 + 2 * each for each in QUARTERS], True),
        ("rows new-in-the-second-year", [max(0, each - 7) for each in QUARTERS], True),
        ("malloc bytes n1", [50_000_000 + 3_000_000 * each for each in QUARTERS], True),
        ("files deletion-log", [min(each, 5) for each in QUARTERS], False),
        ("rows log", [100 * (1 + each % 3) for each in QUARTERS], False),
        ("bytes of rows log", [100] * 19 + [10_000], False),
    ],
)
def test_only_lasting_growth_counts(measure, values, grows):
    """A measure that levels off, fluctuates or has one peak does not grow."""
    censuses = [{measure: each} if each else {} for each in values]
    assert growth.list_growing(censuses) == ([measure] if grows else [])


def test_an_exception_covers_the_bytes_of_its_kind_only():
    """A neighbouring prefix, and the files in a directory, are still judged."""
    assert growth.find_exception("bytes of rows shard/0x1a")
    assert not growth.find_exception("rows shard/0x1b")
    assert not growth.find_exception("files backup/chunks/#/#")


def test_paths_that_differ_in_their_ids_have_one_kind():
    """Otherwise each file would be a measure of its own, which never grows."""
    assert classify_path("chunks/ab/ab12cd") == classify_path("chunks/07/07f3e9") == "chunks/#/#"
    assert classify_path("data/db/000123.sst") == "data/db/#.sst"


def test_the_version_in_the_name_of_a_method_is_not_an_id():
    """Each internal method gains a series with its first error, and their number is finite."""
    method = 'method="mailraft.internal.v1.ControlService/ChangeMembers"'
    assert classify_series(f'{{le="0.5",{method}}}') == "series"
    assert classify_series(f'{{{method},node="n7"}}') == "named series"


def test_only_the_claims_beyond_the_recent_ones_count():
    """The recent claims of a shard have a limit, so only further ones are growth."""
    key = bytes(keys.STATE_PREFIX_BYTES) + keys.COLD_SHARD
    sizes = []
    for count in (0, RECENT_CLAIMS, RECENT_CLAIMS + 1):
        value = ColdShardRecord(claims=[bytes(16)] * count).SerializeToString()
        sizes.append(measure_row(keys.STATE, key, value))
    assert sizes[0] == sizes[1] < sizes[2]
