"""The templates of `pop3_uidl_format`."""

from __future__ import annotations

import pytest

from mailraft.accounts.uidls.uidl_format import DEFAULT_FORMAT, UidlFormat


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (DEFAULT_FORMAT, "000000ff6553f100"),
        ("%{uid | hex(8)}%{uidvalidity|hex(8)}", "000000ff6553f100"),
        ("%08XUv%08XUu", "6553F100000000FF"),
        ("UID%u-%v", "UID255-1700000000"),
        ("%{uidvalidity}.%05{uid}%%", "1700000000.00255%"),
        ("%f/%Ug/%3f", "1.m2,S=3/AB/1.m"),
        ("%Mg", "187ef4436122d1cc2f40dc2b92f0eba0"),
    ],
)
def test_expansion(template, expected):
    """Variables, widths and modifiers have the meaning that they have in Dovecot."""
    assert UidlFormat(template).expand(1_700_000_000, 255, "1.m2,S=3", "ab") == expected


@pytest.mark.parametrize("template", ["", "%v", "%", "%u %v", "%m", "%1.2u", "%{user}", "ä%u"])
def test_unusable_formats_are_rejected(template):
    """A format is never expanded differently from Dovecot without an error."""
    with pytest.raises(ValueError, match=r"cannot parse|not supported|the same UIDL"):
        UidlFormat(template)


@pytest.mark.parametrize("template", ["%u", "%f", "%u%v%g", "%2u.%v", "%MXu%v", "%070u%v"])
def test_formats_for_new_mail_cannot_repeat_a_uidl(template):
    """A gateway accepts only formats that are unique across renames and restores."""
    with pytest.raises(ValueError, match="must"):
        UidlFormat(template).check_for_new_mail()
