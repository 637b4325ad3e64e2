"""A typed target is understood, refused with the cause, or stored with a warning."""

from dataclasses import replace

import pytest

from mailraft.accounts.administration.alias_entries import set_entry
from mailraft.accounts.administration.aliases import create_alias
from mailraft.accounts.administration.authority import GLOBAL_AUTHORITY
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.errors import InvalidValueError
from mailraft.accounts.administration.forwarding import get_forwarding, set_forwarding

ANN = "ann@mine.test"
UNREACHABLE = {
    "ann@example": "complete",
    "ann@example-.net": "hyphen",
    "ann@192.0.2.1": "number",
    "mail:ann@example.net": "character ':'",
}


async def test_forwarding_is_understood_or_refused(admin):
    """Without a copy, a target that cannot work would bounce all mail of the account."""
    typed = ["mailto:ann@example.net", "Bob <bob@mine.test>"]
    assert await set_forwarding(admin, ANN, typed, keep_copy=False) == []
    for target, cause in UNREACHABLE.items():
        with pytest.raises(InvalidValueError, match=cause):
            await set_forwarding(admin, ANN, [target], keep_copy=False)
    assert (await get_forwarding(admin, ANN)).targets == ("ann@example.net", "bob@mine.test")


async def test_doubtful_targets_cause_a_warning(admin):
    """A global admin may route a single label in Postfix, and a similar domain may exist."""
    context = replace(admin, authority=GLOBAL_AUTHORITY)
    saved = await create_alias(context, "desk@mine.test", ["new@tickets", "bob@mine.tst"])
    assert saved.warnings == [
        "new@tickets has no complete domain, so Postfix needs a route for it",
        "bob@mine.tst is an external address (did you mean mine.test?)",
    ]


async def test_an_operator_is_warned_instead(client):
    """Released scripts can still store each of these targets."""
    warnings = []
    operator = AdminContext.for_operator(client, warn=warnings.append)
    for target, cause in UNREACHABLE.items():
        await set_entry(operator, "desk@mine.test", [target])
        assert cause in warnings.pop()
        assert (await client.get_alias("desk@mine.test")).targets == [target]
