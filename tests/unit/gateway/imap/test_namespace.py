"""NAMESPACE (RFC 2342)."""

from imap_client import ImapTestClient, connect_client


async def test_namespaces(port: int, imap_client: ImapTestClient) -> None:
    """The personal namespace and that of other users are reported only after login."""
    assert await imap_client.ok("NAMESPACE") == ['* NAMESPACE (("" "/")) (("Shared/" "/")) NIL']
    async with connect_client(port, "") as anonymous:
        assert (await anonymous("NAMESPACE"))[-1].startswith("BAD")
