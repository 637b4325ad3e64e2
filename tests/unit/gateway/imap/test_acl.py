"""SETACL, DELETEACL, GETACL, LISTRIGHTS and MYRIGHTS (RFC 4314)."""

from __future__ import annotations

import pytest

from shared_mailboxes import TEAM, SharingUsers

OWNER_ONLY = '* ACL "Team" alice lrswipkxteacd'


async def test_rights_are_replaced_added_and_removed(users: SharingUsers) -> None:
    """The three modes work with the obsolete rights c and d, and invalid changes are refused."""
    alice = users.alice
    for change, result in (("rl", "lr"), ("+cd", "lrkxtecd"), ("-ct", "lred")):
        await users.grant(change)
        assert await alice.ok("GETACL Team") == [f"{OWNER_ONLY} bob {result}"]
        assert await users.bob.ok(f"MYRIGHTS {TEAM}") == [f'* MYRIGHTS "{TEAM}" {result}']
    await alice.ok("DELETEACL Team bob")
    for unchanged in ("lrswipkxtecda", "+l", "-"):
        await alice.ok(f"SETACL Team alice {unchanged}")
    for arguments in ("bob lrQ", "bob 1", '"" lr'):
        assert (await alice(f"SETACL Team {arguments}"))[-1].startswith("BAD")
    for arguments in ("nobody lr", "-bob lr", "alice lr", "alice -a", f"{'x' * 5000} lr"):
        assert (await alice(f"SETACL Team {arguments}"))[-1].startswith("NO [CANNOT]")
    assert await alice.ok("GETACL Team") == [OWNER_ONLY]
    assert await alice.ok("LISTRIGHTS Team bob") == [
        '* LISTRIGHTS "Team" bob "" l r s w i p k x t e a c d'
    ]


@pytest.mark.parametrize("node", [4], indirect=True)
async def test_nothing_is_shared_below_the_feature_level(users: SharingUsers) -> None:
    """Before the upgrade is finalized, SETACL says so, and the other commands work."""
    assert "upgrade" in (await users.alice("SETACL Team bob lr"))[-1]
    assert await users.alice.ok("GETACL Team") == [OWNER_ONLY]
    assert len(await users.bob.ok('LIST "" * RETURN (MYRIGHTS)')) == 2
    assert await users.bob(f"SELECT {TEAM}") == ["NO [NONEXISTENT] Mailbox does not exist"]
    assert "[TRYCREATE]" in (await users.bob(f"APPEND {TEAM} {{1+}}\r\nx"))[-1]
