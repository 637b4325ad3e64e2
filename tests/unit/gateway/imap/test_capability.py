"""CAPABILITY (RFC 9051 section 6.1.1)."""

from __future__ import annotations

from imap_client import connect_client
from imap_gateway import PASSWORD, run_gateway
from mailraft.gateway.imap import ImapSettings


async def test_capabilities_follow_the_state(port: int) -> None:
    """Mechanisms are listed before the login, and extensions after it, each exactly once."""
    async with connect_client(port, "") as imap_client:
        before = (await imap_client.ok("CAPABILITY"))[0].split()[2:]
        [result] = await imap_client(f"LOGIN alice {PASSWORD}")
        after = (await imap_client.ok("CAPABILITY"))[0].split()[2:]
    assert {"IMAP4rev1", "IMAP4rev2", "AUTH=PLAIN", "AUTH=LOGIN", "SASL-IR"} <= set(before)
    assert not {"LOGINDISABLED", "STARTTLS"} & set(before)
    assert {"QRESYNC", "MOVE", "THREAD=REFS"} <= set(after)
    assert not [each for each in after if each.startswith("AUTH=")]
    assert len(after) == len(set(after))
    assert result.startswith(f"OK [CAPABILITY {' '.join(after)}]")


async def test_no_mechanism_is_offered_without_tls(node: str) -> None:
    """Without TLS, CAPABILITY lists LOGINDISABLED instead of authentication mechanisms."""
    async with run_gateway(node, ImapSettings()) as port, connect_client(port, "") as imap_client:
        [listed] = await imap_client.ok("CAPABILITY")
    assert "LOGINDISABLED" in listed.split()
    assert "AUTH=" not in listed
