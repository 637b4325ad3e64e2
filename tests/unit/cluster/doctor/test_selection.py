"""Tests of which checks `mailraft doctor` runs."""

from mailraft.cluster.doctor.checks import CHECKS, select_checks


def test_skipping_postfix_also_skips_the_postmaster():
    """A script for 1.0.0 that skips an unusable Postfix must not fail because of a newer check."""
    assert CHECKS.keys() - select_checks([], ["postfix"]) == {"postfix", "postmaster"}
    assert CHECKS.keys() - select_checks([], ["units"]) == {"units"}
    assert select_checks(["postmaster"], ["postfix"]) == ["postmaster"]
