"""LOGIN (RFC 9051 section 6.2.3), with real passwords."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from imap_client import ImapTestClient, connect_client
from imap_gateway import PASSWORD, run_gateway
from mailraft.client import AsyncClient
from mailraft.gateway.auth import throttle
from mailraft.gateway.imap import ImapSettings
from mailraft.gateway.imap.grammar import parser
from mailraft.gateway.mailboxes.imap_errors import BadError
from mailraft.gateway.sessions.login_state import FAILED_LOGINS_MAX
from mailraft.passwords import hashes as passwords


@pytest.fixture
async def port(node: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[int]:
    """Yield the port of a gateway that checks passwords in the store."""
    monkeypatch.setattr(throttle, "FAILURE_DELAY_MIN_S", 0.0)
    async with AsyncClient(node, insecure=True) as client:
        await client.set_password("alice", passwords.hash_password(PASSWORD))
    async with run_gateway(node, real_logins=True) as gateway_port:
        yield gateway_port


async def test_literals_are_accepted(port: int) -> None:
    """LOGIN accepts literals, and its response lists the capabilities for a logged-in client."""
    async with connect_client(port, "") as imap_client:
        [result] = await imap_client("LOGIN {} {}", b"alice", PASSWORD.encode())
        assert result.startswith("OK [CAPABILITY IMAP4rev1 ")


@pytest.mark.parametrize(
    "word", ["alice*admin", "50%", r"EXAMPLE\alice", "(a)", "{a}", "a{1}b", 'o"b', "a]", "jörg"]
)
async def test_special_characters_need_no_quotes(word: str) -> None:
    """A name or password without spaces is taken literally, as clients like imaplib send it."""
    command = await parser.parse_paced([f"a LOGIN {word} {word}".encode()], False)
    assert (command.name, command.password) == (word, word)


@pytest.mark.parametrize("pieces", [[b'a LOGIN "a b'], [b"a LOGIN a b{1}", b"c", b""]])
async def test_an_incomplete_string_is_no_password(pieces: list[bytes]) -> None:
    """An open quotation mark, or a literal within a word, remains a syntax error."""
    with pytest.raises(BadError):
        await parser.parse_paced(pieces, False)


async def test_refusals_do_not_reveal_accounts(port: int) -> None:
    """A wrong password, an empty password and an unknown user get the same response."""
    for arguments in ("alice wrong", 'alice ""', f"nobody {PASSWORD}", '"" x'):
        async with connect_client(port, "") as imap_client:
            assert await imap_client(f"LOGIN {arguments}") == [
                "NO [AUTHENTICATIONFAILED] Authentication failed"
            ]


@pytest.mark.slow
async def test_a_throttled_login_fails_temporarily(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A throttled login gets a temporary error, so the client does not discard its password."""
    monkeypatch.setattr(throttle, "FAILURES_PER_ACCOUNT_MAX", 1)
    async with connect_client(port, "") as imap_client:
        await imap_client("LOGIN alice wrong")
        assert (await imap_client(f"LOGIN alice {PASSWORD}"))[0].startswith("NO [UNAVAILABLE]")


@pytest.mark.slow
async def test_repeated_failures_close_the_connection(port: int) -> None:
    """The server responds with BYE when a connection reaches the limit of failed logins."""
    async with connect_client(port, "") as imap_client:
        responses = [(await imap_client("LOGIN alice wrong"))[0] for _ in range(FAILED_LOGINS_MAX)]
    assert [each.startswith("* BYE") for each in responses] == [False] * (FAILED_LOGINS_MAX - 1) + [
        True
    ]


async def test_a_second_login_is_invalid(imap_client: ImapTestClient) -> None:
    """A second LOGIN gets BAD, and the connection stays authenticated."""
    assert await imap_client(f"LOGIN alice {PASSWORD}") == ["BAD Already logged in"]
    await imap_client.ok("SELECT INBOX")


async def test_plaintext_needs_permission(node: str) -> None:
    """By default, LOGIN without TLS is rejected even with the correct password."""
    async with run_gateway(node, ImapSettings()) as port, connect_client(port, "") as imap_client:
        assert (await imap_client(f"LOGIN alice {PASSWORD}"))[0].startswith("NO [PRIVACYREQUIRED]")
