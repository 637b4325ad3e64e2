"""Tests of the cluster's default and allowed consistency and acknowledgement levels."""

from __future__ import annotations

import pytest

from mailraft.v1 import common_pb2
from meta_driver import MetaDriver, get_rejection_reason, make_initial_map


def test_policy_change_is_published_in_the_map() -> None:
    """Changing the level policy bumps the map's epoch so that nodes fetch it; other settings do
    not.
    """
    meta = MetaDriver(make_initial_map())
    policy = meta.map.policy
    assert policy.default_consistency == common_pb2.CONSISTENCY_SESSION
    assert policy.default_ack == common_pb2.ACK_LEVEL_QUORUM
    assert not policy.allow_accepted
    epoch = meta.map.epoch
    meta.change("allow_accepted", allow_accepted=True)
    assert meta.map.policy.allow_accepted
    assert meta.map.epoch == epoch + 1
    meta.change("concurrent_moves", concurrent_moves=3)
    assert meta.map.epoch == epoch + 1


@pytest.mark.parametrize(
    ("field", "level", "reason"),
    [
        ("default_ack", common_pb2.ACK_LEVEL_ACCEPTED, "LEVEL_NOT_ALLOWED"),
        ("default_ack", common_pb2.ACK_LEVEL_REPLICAS, "BAD_FIELD"),
        ("default_consistency", common_pb2.CONSISTENCY_BOUNDED, "BAD_FIELD"),
    ],
    ids=["accepted", "replicas", "bounded"],
)
def test_default_level_must_be_usable_without_parameters(
    field: str, level: int, reason: str
) -> None:
    """A level that is not allowed, or that needs a count or an age, cannot be the cluster's
    default.
    """
    meta = MetaDriver(make_initial_map())
    before = meta.map
    assert get_rejection_reason(meta.change(field, **{field: level})) == reason
    assert meta.map == before
