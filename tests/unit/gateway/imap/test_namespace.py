"""NAMESPACE (RFC 2342)."""

from imap_client import ImapTestClient, connect_client


async def test_one_personal_namespace(port: int, imap_client: ImapTestClient) -> None:
    """There is one personal namespace without a prefix, and it is reported only after login."""
    assert await imap_client.ok("NAMESPACE") == ['* NAMESPACE (("" "/")) NIL NIL']
    async with connect_client(port, "") as anonymous:
        assert (await anonymous("NAMESPACE"))[-1].startswith("BAD")
