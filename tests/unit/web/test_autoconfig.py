"""Tests the documents for Thunderbird, Outlook and Apple Mail over HTTP."""

import plistlib
from urllib.parse import quote
from xml.etree import ElementTree as ET
from xml.sax.saxutils import escape

import pytest
import pytest_asyncio

from mailraft.web.autoconfig.outlook import RESPONSE_SCHEMA
from mailraft.web.autoconfig.routes import AUTODISCOVER_PATHS
from mailraft.web.dns_records import build_endpoints
from web_site import run_web_site

pytestmark = pytest.mark.asyncio(loop_scope="module")

HOST = "mail.example.org"
CONFIG, PROFILE = "/mail/config-v1.1.xml", "/mail/apple.mobileconfig"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def visitor(tmp_path_factory):
    """Yield a client without a session. The server has the account alice@example.org."""
    endpoints = build_endpoints(
        HOST, dict.fromkeys(("imap", "imaps", "pop3s", "submission", "jmap"))
    )
    async with run_web_site(tmp_path_factory.mktemp("web"), endpoints=endpoints) as site:
        await site.add_user("alice@example.org")
        yield site.visit()


def build_request(address, schema=RESPONSE_SCHEMA):
    """Return an Autodiscover request. The address must already be escaped."""
    namespace = "http://schemas.microsoft.com/exchange/autodiscover/outlook/requestschema/2006"
    return (
        f'<Autodiscover xmlns="{namespace}"><Request><EMailAddress>{address}</EMailAddress>'
        f"<AcceptableResponseSchema>{schema}</AcceptableResponseSchema></Request></Autodiscover>"
    )


async def discover(visitor, body, path=AUTODISCOVER_PATHS[0]):
    """Post an Autodiscover request."""
    return await visitor.send("POST", path, data=body, headers={"Content-Type": "text/xml"})


def find_texts(reply, tag):
    """Return the texts of the elements with this local name."""
    assert (reply.status, reply.headers["Content-Type"]) == (200, "text/xml; charset=utf-8")
    return [each.text for each in ET.fromstring(reply.text).iterfind(f".//{{*}}{tag}")]  # noqa: S314


async def fetch_all(visitor, address):
    """Return the replies to Thunderbird, to an Apple device and to Outlook."""
    return [
        await visitor.get(f"{CONFIG}?emailaddress={quote(address)}"),
        await visitor.get(f"{PROFILE}?emailaddress={quote(address)}"),
        await discover(visitor, build_request(escape(address))),
    ]


@pytest.mark.parametrize("prefix", ["", "/.well-known/autoconfig"])
async def test_thunderbird(visitor, prefix):
    """IMAP with implicit TLS comes first. The domain is that of the address, or of the host."""
    reply = await visitor.get(f"{prefix}{CONFIG}?emailaddress=a@B%C3%BCcher.example")
    assert find_texts(reply, "domain") == ["xn--bcher-kva.example"]
    assert find_texts(reply, "port") == ["993", "143", "995", "587"]
    assert find_texts(reply, "socketType") == ["SSL", "STARTTLS", "SSL", "STARTTLS"]
    reply = await visitor.send("GET", prefix + CONFIG, headers={"Host": "autoconfig.example.net"})
    assert find_texts(reply, "domain") == ["example.net"]
    assert set(find_texts(reply, "hostname")) == {HOST}


@pytest.mark.parametrize("path", AUTODISCOVER_PATHS)
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_outlook(visitor, path, encoding):
    """Outlook gets the best endpoint of each protocol."""
    reply = await discover(visitor, build_request("\n jörg@example.org ").encode(encoding), path)
    assert find_texts(reply, "Type") == ["IMAP", "POP3", "SMTP"]
    assert find_texts(reply, "Port") == ["993", "995", "587"]
    assert find_texts(reply, "Encryption") == ["SSL", "SSL", "TLS"]
    assert set(find_texts(reply, "LoginName")) == {"jörg@example.org"}


ENTITY = '<!DOCTYPE a [<!ENTITY name "alice">]>' + build_request("&name;@example.org")


@pytest.mark.parametrize(
    ("body", "code", "cause"),
    [
        ("", "600", "well-formed"),
        (b"<a>\xff</a>", "600", "well-formed"),
        ('<?xml version="1.0" encoding="none"?><a/>', "600", "well-formed"),
        ('<?xml version="1.0" encoding="big5"?><a/>', "600", "well-formed"),
        (ENTITY, "600", "without a DTD"),
        (ENTITY.encode("utf-16"), "600", "without a DTD"),
        ("<a>" * 1100 + "</a>" * 1100, "600", "complete mail address"),
        (build_request("a@example.org") + " " * 8192, "600", "larger than"),
        (build_request("a@example.org", "mobilesync/responseschema/2006"), "601", "only IMAP"),
    ],
    ids=range(9),
)
async def test_bad_autodiscover_request(visitor, body, code, cause):
    """A bad request gets the protocol's error with its cause, and no entity is expanded."""
    reply = await discover(visitor, body)
    assert find_texts(reply, "ErrorCode") == [code]
    assert cause in reply.text


@pytest.mark.parametrize("rest", ["?Email=a@example.org&", "/v1.0/a@example.org?"])
async def test_autodiscover_version_2(visitor, rest):
    """The JSON document points to the XML service, whichever Host header the request has."""
    path = f"/autodiscover/autodiscover.json{rest}Protocol="
    reply = await visitor.send("GET", f"{path}AutodiscoverV1", headers={"Host": "other.example"})
    assert reply.json()["Url"].startswith("http://127.0.0.1:")
    assert reply.json()["Url"].endswith(AUTODISCOVER_PATHS[0])
    reply = await visitor.get(f"{path}ActiveSync")
    assert (reply.status, reply.json()["ErrorCode"]) == (400, "InvalidProtocol")


async def test_apple_profile(visitor):
    """A profile names both servers, and replaces only an earlier one for the same address."""
    names = ("alice", "Alice", "bob")
    replies = [await visitor.get(f"{PROFILE}?emailaddress={each}@example.org") for each in names]
    first, again, other = (plistlib.loads(each.text.encode()) for each in replies)
    assert first["PayloadIdentifier"] == again["PayloadIdentifier"] != other["PayloadIdentifier"]
    [account] = first["PayloadContent"]
    for prefix, port in (("IncomingMailServer", 993), ("OutgoingMailServer", 587)):
        values = [account[prefix + key] for key in ("HostName", "PortNumber", "UseSSL", "Username")]
        assert values == [HOST, port, True, "alice@example.org"]


async def test_accounts_are_not_revealed(visitor):
    """The documents for an account and for an unknown address differ only by that address."""
    known, unknown = [await fetch_all(visitor, f"{n}@example.org") for n in ("alice", "carol")]
    assert [(r.status, len(r.text)) for r in known] == [(200, len(r.text)) for r in unknown]
    assert [r.text.replace("alice", "carol") for r in known[::2]] == [r.text for r in unknown[::2]]


async def test_markup_stays_text(visitor):
    """An address with markup and quotes arrives unchanged, and adds no element."""
    address = "</LoginName><b a='1'>\"&amp;]]>@example.org"
    config, profile, settings = await fetch_all(visitor, address)
    assert find_texts(config, "b") == find_texts(settings, "b") == []
    assert set(find_texts(settings, "LoginName")) == {address}
    assert plistlib.loads(profile.text.encode())["PayloadDisplayName"] == address


@pytest.mark.parametrize(
    "address", ["alice", "@a.org", "a@<b>", "a\r\nb@a.org", "\0@a.org", "\uffff@a.org", "a@" * 200]
)
async def test_bad_address(visitor, address):
    """Text that is no address, or that XML cannot represent, is refused."""
    config, profile, settings = await fetch_all(visitor, address)
    assert (config.status, profile.status) == (400, 400)
    assert find_texts(settings, "ErrorCode") == ["600"]


async def test_jmap_clients_are_referred_to_the_gateway(visitor):
    """The web process serves no JMAP itself."""
    reply = await visitor.send("GET", "/.well-known/jmap")
    assert (reply.status, reply.location) == (307, f"https://{HOST}:8443/.well-known/jmap")
