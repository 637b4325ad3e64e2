"""Tests of how a process finds its memory budget, and of what follows from it."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from mailraft.cluster.process import cgroups, memory
from mailraft.cluster.process.settings import NodeSettings
from mailraft.wire.memory import MIB, MemoryBudget

V1 = "40 36 0:36 {} /cg rw shared:9 - cgroup cgroup rw,memory\n"
V2 = "46 36 0:42 / /cg rw - cgroup2 cgroup2 rw,nsdelegate\n"
V1_LIMIT = "memory.limit_in_bytes"


@pytest.mark.parametrize(
    ("mounts", "groups", "files", "expected"),
    [
        (V2, "0::/", {"memory.max": "500"}, 500),
        (V2, "0::/", {"memory.max": "max"}, None),
        (V2, "0::/", {"memory.max": "500", "memory.high": "400"}, 400),
        (V2, "0::/a/b", {"a/b/memory.max": "900", "a/memory.max": "500"}, 500),
        (V2, "0::/a", {"b/memory.max": "500"}, None),
        (V2, "0::/../a", {"memory.max": "500"}, None),
        (V1.format("/"), "4:memory:/a/b\n1:cpu:/\n0::/", {f"a/{V1_LIMIT}": "500"}, 500),
        (V1.format("/"), "4:memory:/", {V1_LIMIT: "9223372036854771712"}, None),
        (V1.format(r"/docker/a\040b"), "4:memory:/docker/a b", {V1_LIMIT: "500"}, 500),
        (V1.format("/a"), "4:memory:/a", {"memory.stat": "hierarchical_memory_limit 500"}, 500),
        ("damaged", "damaged", {}, None),
    ],
)
def test_the_lowest_limit_of_the_cgroups_applies(
    tmp_path: Path, mounts: str, groups: str, files: dict[str, str], expected: int | None
) -> None:
    """Both versions are read, inside and outside a container."""
    contents = {f"cg/{name}": text for name, text in files.items()}
    contents["proc/self/mountinfo"] = mounts
    contents["proc/self/cgroup"] = groups
    for name, text in contents.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert cgroups.read_memory_limit(tmp_path) == expected


def make_settings(**values: object) -> NodeSettings:
    """Return valid settings of a node."""
    return NodeSettings(
        node=1, data_dir="d", map_file="m", listen_address="127.0.0.1:1", insecure=True, **values
    )


@pytest.mark.parametrize(
    ("container_bytes", "values", "cache_mib"),
    [
        (None, {}, 256),
        (512 * MIB, {}, 36),
        (512 * MIB, {"memory_budget_bytes": 0}, 256),
        (512 * MIB, {"block_cache_bytes": "256M"}, 256),
        (8192 * MIB, {}, 256),
        (8192 * MIB, {"memory_budget_bytes": "1G"}, 109),
    ],
)
def test_only_unset_sizes_follow_the_budget(
    monkeypatch: pytest.MonkeyPatch, container_bytes: int | None, values: dict, cache_mib: int
) -> None:
    """A size setting overrides the budget, whose own setting overrides the container's limit."""
    monkeypatch.setattr(cgroups, "read_memory_limit", lambda: container_bytes)
    settings = memory.apply_memory_budget(make_settings(**values), MemoryBudget())
    assert settings.block_cache_bytes // MIB == cache_mib


def test_a_budget_without_its_unit_is_rejected() -> None:
    """The error names the setting and its minimum."""
    with pytest.raises(ValueError, match="memory_budget_bytes: must be 0 or at least 128M"):
        make_settings(memory_budget_bytes=512)


def test_freed_memory_is_returned_after_growth_and_after_the_load() -> None:
    """A small process is left alone, and a large one is trimmed even without further growth."""
    budget = MemoryBudget()
    start_trim = Mock()
    reclaimer = memory.MemoryReclaimer(1000, start_trim)
    for now_s, resident_bytes, trims in [
        (0, 300, 0),
        (1, 500, 1),
        (2, 510, 1),
        (2, 600, 2),
        (5, 600, 3),
    ]:
        budget.update(resident_bytes)
        reclaimer.reclaim(budget, now_s)
        assert start_trim.call_count == trims
