"""Tests of the warnings about names that compete for an address."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.addresses.overlaps import OverlapDirectory
from mailraft.accounts.administration.name_warnings import OVERLAPS_DESCRIBED_MAX, NewNameCheck
from mailraft.accounts.domains.table import DomainTable
from mailraft.wire import errors


def parse(text):
    """Parse `name` as an account and `name>target,target` as an alias."""
    name, arrow, targets = text.partition(">")
    return DirectoryEntry(name, not arrow, tuple(filter(None, targets.split(","))))


async def find(existing, new, delimiter="+"):
    """Return each overlapping name, and whether the new name takes the address from it."""
    table = DomainTable().with_delimiter(RecipientDelimiter(delimiter))
    directory = OverlapDirectory(None, map(parse, existing.split()), table)
    return {each.existing.name: each.takes_over for each in await directory.add(parse(new))}


@pytest.mark.parametrize(
    ("existing", "new", "expected"),
    [
        ("anna", "anna@example.org", {"anna": True}),
        ("anna@example.org", "anna", {"anna@example.org": False}),
        ("anna", "Anna", {"anna": True}),
        ("Anna", "anna", {"Anna": True}),
        ("Anna", "ANNA@Example.org", {"Anna": True}),
        ("zo\u00eb", "zoe\u0308", {"zo\u00eb": True}),
        ("a@xn--bcher-kva.example", "a@bücher.example", {"a@xn--bcher-kva.example": True}),
        ("anna", "anna+x", {"anna": True}),
        ("anna+x", "anna", {"anna+x": False}),
        ("anna+x", "anna@example.org", {"anna+x": True}),
        ("anna@example.org", "anna+x", {"anna@example.org": False}),
        ("anna anna@example.org", "anna+x@example.org", {"anna@example.org": True}),
        ("anna ben", "anna@example.org>ben", {"anna": True}),
        ("anna", "anna@example.org>anna@example.com", {"anna": True}),
        ("anna ben anna@example.org>anna", "anna@example.org>ben", {"anna": True}),
        ("ben info>ben", "info@example.org", {"info": True}),
        ("anna ben info>ben", "info@example.org>anna,ben", {"info": True}),
        # Nobody loses an address in these cases.
        ("anna@example.net", "anna@example.org", {}),
        ("anna+x", "anna+y", {}),
        ("anna", "anna", {}),
        ("ben @example.org>ben", "anna@example.org", {}),
        ("anna ben", "@example.org>ben", {}),
        ("anna ben", "anna@example.org>anna,ben", {}),
        ("anna", "anna@example.org>anna@example.org,anna@example.com", {}),
        ("anna@example.org", "anna>anna@example.org", {}),
        ("anna>anna@example.org", "anna@example.org", {}),
        ("ben info>ben", "info@example.org>ben", {}),
    ],
)
async def test_overlaps(existing, new, expected):
    """A name overlaps with each name whose recipients it displaces, or that displaces its own."""
    assert await find(existing, new) == expected


async def test_overlaps_follow_the_recipient_delimiter():
    """Only the configured delimiter makes a name the extended address of another."""
    assert await find("anna", "anna-maria", "-") == {"anna": True}
    assert await find("anna", "anna+x", "-") == {}
    assert await find("anna-request", "anna", "-") == {}


async def test_many_names_are_checked_against_each_other():
    """New names are checked without the store, and the warnings for one name are bounded."""
    check = NewNameCheck(None, [])
    for number in range(200):
        assert await check.check_account(f"info@{number}.example") == []
    warnings = await check.check_account("info")
    assert len(warnings) == OVERLAPS_DESCRIBED_MAX + 1
    assert "190 more" in warnings[-1]


async def test_a_failed_listing_is_reported_once():
    """If the names cannot be listed, the check warns once and does not fail."""
    check = NewNameCheck(Mock(cluster_map=Mock(side_effect=errors.UnavailableError("no leader"))))
    [warning] = await check.check_account("anna")
    assert "were not checked" in warning
    assert await check.check_account("ben") == []
