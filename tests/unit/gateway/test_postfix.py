"""Tests of the socketmap and SASL servers that Postfix queries, and of login throttling."""

from __future__ import annotations

import asyncio
from base64 import b64encode

import pytest

from imap_gateway import log_in_with_password
from listeners import run_listener
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.client import AsyncClient, errors
from mailraft.gateway.auth import calls, logins, throttle
from mailraft.gateway.auth.logins import AuthenticationError, LoginManager
from mailraft.gateway.postfix.maps import SocketmapServer
from mailraft.gateway.postfix.sasl import SaslServer
from mailraft.passwords import hashes as passwords


@pytest.fixture(autouse=True)
def short_failure_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the delay after a failed login, so that the tests run quickly."""
    monkeypatch.setattr(throttle, "FAILURE_DELAY_MIN_S", 0.001)


@pytest.fixture
async def authenticator(mail: AsyncClient) -> LoginManager:
    """Return an authenticator. The account alice has the password `geheim` and the alias `info`."""
    await mail.set_password("alice", passwords.hash_password("geheim"))
    await mail.set_alias("info@example.org", ["alice"])
    return LoginManager(mail, AddressResolver(mail, ["example.org"]))


async def look_up(port: int, *requests: str) -> list[str]:
    """Send socketmap requests over one connection, as `postmap -q` does, and return the replies."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    replies = []
    for request in requests:
        writer.write(f"{len(request.encode())}:{request},".encode())
        length = int((await reader.readuntil(b":"))[:-1])
        replies.append((await reader.readexactly(length + 1))[:-1].decode())
    writer.close()
    return replies


async def test_role_addresses_reach_the_nearest_postmaster(mail: AsyncClient) -> None:
    """An unknown role address gets a recipient, and one that exists or is foreign is left alone."""
    resolver = AddressResolver(mail, ["example.org", "second.example"])
    server = SocketmapServer(resolver, fallback_postmaster="ops@example.net")
    lookups = ("aliases Abuse@second.example", "aliases root+cron@example.org")
    async with run_listener(server.serve) as port:
        assert await look_up(port, *lookups) == ["OK ops@example.net"] * 2
        others = ("aliases abuse@example.com", "aliases rooted@example.org", "aliases root")
        assert await look_up(port, *others) == ["NOTFOUND "] * 3
        await mail.set_alias("postmaster@example.org", ["alice"])
        assert await look_up(port, *lookups) == ["OK postmaster@example.org"] * 2
        await mail.set_alias("postmaster@second.example", ["alice"])
        await mail.create_account("root@example.org")
        assert await look_up(port, *lookups) == ["OK postmaster@second.example", "NOTFOUND "]


@pytest.mark.parametrize("fallback", ["", "postmaster@example.org", "gone@example.org"])
async def test_a_role_address_without_a_recipient_stays_unknown(
    mail: AsyncClient, fallback: str
) -> None:
    """Postfix must not accept mail that it could only bounce."""
    server = SocketmapServer(AddressResolver(mail, ["example.org"]), fallback_postmaster=fallback)
    async with run_listener(server.serve) as port:
        assert await look_up(port, "aliases abuse@example.org") == ["NOTFOUND "]


@pytest.mark.slow
async def test_socketmap_lookups(mail: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """Socketmap lookups find accounts, aliases and senders, and return TEMP while the store is
    down.
    """
    await mail.set_alias("info@example.org", ["alice", "x@example.com"])
    async with run_listener(SocketmapServer(AddressResolver(mail, ["example.org"])).serve) as port:
        assert await look_up(
            port,
            "mailboxes alice@example.org",
            "mailboxes alice@example.com",
            "mailboxes nobody@example.org",
            "mailboxes @example.org",
            "mailboxes info@example.org",
            "aliases info@example.org",
            "aliases alice@example.org",
            "senders alice@example.org",
        ) == [
            "OK alice@example.org",
            "NOTFOUND ",
            "NOTFOUND ",
            "NOTFOUND ",
            "OK info@example.org",
            "OK alice@example.org, x@example.com",
            "NOTFOUND ",
            "OK alice",
        ]
        assert (await look_up(port, "users alice"))[0].startswith("PERM there is no map users")

        async def unavailable(*_: object, **__: object) -> None:
            raise errors.UnavailableError("down")

        monkeypatch.setattr(mail, "get_account", unavailable)
        assert (await look_up(port, "mailboxes alice"))[0].startswith("TEMP")


@pytest.mark.slow
async def test_a_malformed_netstring_ends_the_connection(mail: AsyncClient) -> None:
    """The socketmap server closes the connection after a request that is not a valid netstring."""
    async with run_listener(SocketmapServer(AddressResolver(mail)).serve) as port:
        for malformed in (b"hello", b"99999999999:x,", b":,", b"3:abcd"):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(malformed)
            async with asyncio.timeout(10):
                assert await reader.read() == b""
            writer.close()


@pytest.mark.slow
async def test_sasl_plain_and_login(authenticator: LoginManager) -> None:
    """The SASL server supports PLAIN and LOGIN, and handles several requests concurrently."""

    def encode_base64(text: str) -> str:
        return b64encode(text.encode()).decode()

    async with run_listener(SaslServer(authenticator).serve) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        assert (await reader.readuntil(b"DONE\n")).startswith(b"VERSION\t1\t2\n")
        plain = encode_base64("\0info@example.org\0geheim")
        wrong = encode_base64("\0alice\0falsch")
        writer.write(
            f"VERSION\t1\t1\nCPID\t7\nAUTH\t1\tPLAIN\tservice=smtp\trip=192.0.2.1\tresp={plain}\n"
            f"AUTH\t2\tPLAIN\tservice=smtp\tresp={wrong}\nAUTH\t3\tLOGIN\tservice=smtp\n"
            f"AUTH\t4\tCRAM-MD5\tservice=smtp\nAUTH\t5\tLOGIN\tresp={encode_base64('alice')}\n".encode()
        )
        replies = set()
        async with asyncio.timeout(20):
            while len(replies) < 8:
                line = (await reader.readline()).decode().rstrip("\n")
                replies.add(line)
                if line.startswith("CONT\t3"):
                    response = "alice" if line.endswith(encode_base64("Username:")) else "geheim"
                    writer.write(f"CONT\t3\t{encode_base64(response)}\n".encode())
                if line.startswith("CONT\t5"):
                    writer.write(f"CONT\t5\t{encode_base64('falsch')}\n".encode())
        writer.close()
        assert replies == {
            "OK\t1\tuser=alice",
            "FAIL\t2\tuser=alice\treason=Wrong name or password",
            f"CONT\t3\t{encode_base64('Username:')}",
            f"CONT\t3\t{encode_base64('Password:')}",
            "OK\t3\tuser=alice",
            "FAIL\t4\treason=Unsupported mechanism",
            f"CONT\t5\t{encode_base64('Password:')}",
            "FAIL\t5\tuser=alice\treason=Wrong name or password",
        }


@pytest.mark.slow
async def test_repeated_failures_throttle_an_account(
    authenticator: LoginManager, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After repeated wrong passwords, an account accepts logins only from addresses it has used
    before.
    """
    monkeypatch.setattr(throttle, "FAILURES_PER_ACCOUNT_MAX", 3)
    assert (await log_in_with_password(authenticator, "alice", "geheim", "192.0.2.1"))[0] == "alice"
    for _ in range(3):
        with pytest.raises(AuthenticationError):
            await log_in_with_password(authenticator, "alice@example.org", "falsch", "198.51.100.7")
    with pytest.raises(AuthenticationError):
        await log_in_with_password(authenticator, "alice", "geheim", "198.51.100.8")
    assert (await log_in_with_password(authenticator, "alice", "geheim", "192.0.2.1"))[0] == "alice"


@pytest.mark.slow
async def test_repeated_failures_throttle_an_ip_address(
    clock, authenticator: LoginManager, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Failed logins throttle their IP address, whichever accounts they were for, until they
    decay.
    """
    monkeypatch.setattr(throttle, "FAILURES_PER_NETWORK_MAX", 3)
    for name in ("a", "b", "c"):
        with pytest.raises(AuthenticationError):
            await log_in_with_password(authenticator, name, "geheim", "198.51.100.7")
    with pytest.raises(AuthenticationError):
        await log_in_with_password(authenticator, "alice", "geheim", "198.51.100.7")
    clock.advance(3 * throttle.FAILURE_DECAY_S)
    assert (await log_in_with_password(authenticator, "alice", "geheim", "198.51.100.7"))[
        0
    ] == "alice"


@pytest.mark.slow
async def test_concurrent_guesses_are_throttled(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Concurrent wrong passwords from different addresses in one IPv6 /64 share a single limit."""
    monkeypatch.setattr(throttle, "FAILURES_PER_NETWORK_MAX", 2)
    monkeypatch.setattr(calls, "CONCURRENT_CALLS_MAX", 2)
    attempts: list[logins.LoginAttempt] = []
    authenticator = LoginManager(mail, AddressResolver(mail), attempts.append, now=lambda: 0.0)
    guesses = (
        log_in_with_password(authenticator, "alice", "falsch", f"2001:db8::{n}") for n in range(20)
    )
    await asyncio.gather(*guesses, return_exceptions=True)
    assert [each.outcome for each in attempts].count("limited") >= 17


@pytest.mark.slow
async def test_a_catch_all_matches_only_unknown_addresses(mail: AsyncClient) -> None:
    """A catch-all takes no existing user's mail, and expands to an address that Postfix can deliver
    to.
    """
    for domain in ("example.org", "example.net"):
        await mail.set_alias(f"@{domain}", ["bob"])
    async with run_listener(SocketmapServer(AddressResolver(mail, ["example.org"])).serve) as port:
        names = ("alice@example.org", "x@example.org", "alice@example.net")
        replies = await look_up(port, *(f"aliases {each}" for each in names))
    assert replies == ["NOTFOUND ", "OK bob@example.org", "OK bob@example.org"]


@pytest.mark.slow
async def test_address_lookups_are_not_cached(mail: AsyncClient) -> None:
    """An alias that replaces a deleted account takes effect in the very next lookup."""
    addresses = AddressResolver(mail)
    assert await addresses.find_destinations("alice@example.org") == (("alice", ""),)
    await mail.delete_account("alice", force=True)
    await mail.set_alias("alice@example.org", ["bob"])
    assert await addresses.find_destinations("alice@example.org") == (("bob", ""),)


async def test_keys_that_postfix_has_folded_find_their_domain(mail: AsyncClient) -> None:
    """Postfix asks for `strasse` instead of `straße`. A hosted `strasse` keeps its own names."""
    await mail.create_account("uli@xn--strae-oqa.example")
    keys = (
        "domains strasse.example",
        *(f"{e} uli@strasse.example" for e in ("mailboxes", "senders")),
    )
    for hosted, expected in (
        (["straße.example"], ["OK", "OK", "OK"]),
        (["straße.example", "strasse.example"], ["OK", "NOTFOUND", "NOTFOUND"]),
        (["example.org"], ["NOTFOUND"] * 3),
    ):
        async with run_listener(SocketmapServer(AddressResolver(mail, hosted)).serve) as port:
            assert [each.split()[0] for each in await look_up(port, *keys)] == expected
