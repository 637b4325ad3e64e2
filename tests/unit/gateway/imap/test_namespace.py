"""NAMESPACE (RFC 2342)."""

from imap_talk import Talk, connected


async def test_one_personal_namespace(port: int, talk: Talk) -> None:
    """There is one personal namespace without a prefix, and it is reported only after login."""
    assert await talk.ok("NAMESPACE") == ['* NAMESPACE (("" "/")) NIL NIL']
    async with connected(port, "") as anonymous:
        assert (await anonymous("NAMESPACE"))[-1].startswith("BAD")
