"""Tests the check `dns` of `mailraft doctor` against a name server on loopback."""

import shutil
import socket

import pytest

from doctor_host import DOMAIN, HOST_NAME, InstalledHost, run_doctor
from local_up import invoke
from mailraft.cluster.dns import lookup
from mailraft.cluster.doctor.domain_records import RecordChecker
from mailraft.web.dns_records import PublicServer, build_endpoints, format_zone, list_records
from name_servers import serve_records

ENDPOINTS = build_endpoints(HOST_NAME, dict.fromkeys(("imaps", "imap", "submission")))
RECORDS = list_records(DOMAIN, PublicServer(HOST_NAME, ENDPOINTS, f"https://{HOST_NAME}"))
HOSTS = """
$ORIGIN example.org.
mail A 192.0.2.1
mail AAAA 2001:db8::1
mx1 A 192.0.2.1
other A 198.51.100.1
_spf TXT "v=spf1 a:mail.example.org -all"
"""
MX, SPF, _, DMARC, IMAPS, IMAP, _, AUTOCONFIG, AUTODISCOVER = RECORDS


def check(record, published):
    """Check one record against a zone in which `published` replaces it."""
    zone = format_zone([each for each in RECORDS if each != record]) + HOSTS + published
    with serve_records(zone + "\n") as address:
        resolver = lookup.DnsLookup(lookup.parse_name_server(address))
        return RecordChecker(resolver, HOST_NAME).check(record)


@pytest.mark.parametrize(
    ("record", "published"),
    [
        *((each, each.format()) for each in RECORDS),
        (MX, "@ MX 5 MX1\n@ MX 20 other"),
        (MX, "@ A 192.0.2.1"),
        (SPF, '@ TXT "V=SPF1 ip4:192.0.2.0/24 ip6:2001:" "db8::/32 -all"\n@ TXT "\\255 other"'),
        (SPF, '@ TXT "v=spf1 a:other.example.org include:_spf.example.org -all"'),
        (SPF, '@ TXT "v=spf1 redirect=_spf.example.org"'),
        (SPF, '@ TXT "v=spf1 +a/24//64 -all"\n@ A 192.0.2.9\n@ AAAA 2001:db8::9'),
        (DMARC, '_dmarc TXT "v=DMARC1;p=None; rua=mailto:a@example.org"'),
        (list_records(f"a.{DOMAIN}", PublicServer(HOST_NAME, ENDPOINTS))[2], ""),
        (IMAPS, "_imaps._tcp SRV 7 7 993 mx1"),
        (IMAP, "_imap._tcp SRV 0 0 0 ."),
        (IMAP, ""),
        (AUTOCONFIG, "autoconfig A 192.0.2.1"),
        (AUTODISCOVER, "autodiscover CNAME mail"),
    ],
)
def test_equivalent_record(record, published):
    """Any record that has the effect of the printed one is accepted."""
    assert (finding := check(record, published)).status == "ok", finding


@pytest.mark.parametrize(
    ("record", "published", "expected"),
    [
        (MX, "", "failed: there is no MX record"),
        (MX, "@ MX 0 .", "failed: no MX host has an address"),
        (MX, "@ MX 10 mail.example.org", "failed: no MX host has an address"),
        (MX, "@ MX 20 mail\n@ MX 10 other", "warning: mail goes to other.example.org"),
        (MX, "@ MX 10 servfail", "warning: the A query for servfail.example.org failed"),
        (SPF, '@ TXT "v=spf10 mx"', "no SPF record"),
        (SPF, '@ TXT "v=spf1 mx"\n@ TXT "v=spf1 a"', "2 SPF records"),
        (SPF, '@ TXT "v=spf1 ip4:192.0.2.1 ~all"', "does not authorize 2001:db8::1"),
        (SPF, '@ TXT "v=spf1 -all mx"', "does not authorize 192.0.2.1"),
        (SPF, '@ TXT "v=spf1 mx +all"', "every host"),
        (SPF, '@ TXT "v=spf1 mx ip4:::1"', "invalid term"),
        (SPF, '@ TXT "v=spf1 mx/33"', "invalid term"),
        (SPF, '@ TXT "v=spf1 include:example.org"', "more than 10 DNS lookups"),
        (SPF, '@ TXT "v=spf1 include:other.example.org mx"', "0 SPF records"),
        (SPF, '@ TXT "v=spf1 include:a..b"', "query for a..b failed"),
        (SPF, '@ TXT "v=spf1 exists:%{i}.example.org"', "skipped: the SPF term"),
        (DMARC, "", "no DMARC record"),
        (DMARC, '_dmarc TXT "v=DMARC1; sp=reject"', "no valid policy"),
        (DMARC, '_dmarc TXT "v=DMARC1; p=none"\n_dmarc TXT "v=DMARC1; p=reject"', "2 records"),
        (IMAPS, "", "no SRV record"),
        (IMAPS, "_imaps._tcp SRV 0 1 143 mail", "names mail.example.org:143"),
        (IMAPS, "_imaps._tcp SRV 0 1 993 other", "names other.example.org:993"),
        (AUTOCONFIG, "", "does not lead to"),
        (AUTOCONFIG, "autoconfig CNAME other", "does not lead to"),
    ],
)
def test_wrong_record(record, published, expected):
    """A wrong record is reported with its cause and with advice."""
    finding = check(record, published)
    assert expected in f"{finding.status}: {finding.message}"
    assert finding.advice


@pytest.mark.slow
def test_another_domain(tmp_path):
    """With --domain, an installed host and a local cluster accept the printed records."""
    host, local = InstalledHost(tmp_path), tmp_path / ".mailraft"
    shutil.copytree(host.directory, local / "gateway")
    (local / "run.json").touch()
    assert run_doctor("--dir", local, "--only=dns").describe("skipped")
    zone = invoke("domain dns example.net").stdout + HOSTS + "mail.example.net. A 192.0.2.1\n"
    with serve_records(zone + "mail.example.net. AAAA 2001:db8::1\n") as address:
        options = ("--only=dns", "--domain=example.net", f"--name-server={address}")
        for directory, count in ((host.directory, 5), (local, 11)):
            findings = run_doctor("--dir", directory, *options).findings
            assert [each["status"] for each in findings] == ["ok"] * count


def test_silent_name_server(tmp_path, monkeypatch):
    """The first timeout ends the check with a warning."""
    monkeypatch.setattr(lookup, "QUERY_TIMEOUT_S", 0.01)
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        option = f"--name-server=127.0.0.1:{silent.getsockname()[1]}"
        report = InstalledHost(tmp_path).run_doctor("dns", options=[option])
    report.expect("warning", "timed out", "--name-server")
    assert len(report.findings) == 1


def test_total_time_limit(monkeypatch):
    """No query is answered after the time for the whole check has passed."""
    monkeypatch.setattr(lookup, "TOTAL_TIMEOUT_S", 0)
    with pytest.raises(lookup.DnsTimeoutError):
        check(MX, MX.format())


def test_reserved_domains_are_not_queried(tmp_path, monkeypatch):
    """The domains of examples and tests never reach the resolver of the host."""
    monkeypatch.setattr("dns.resolver.Resolver", lambda **_: pytest.fail("a resolver was created"))
    host, domains = InstalledHost(tmp_path), ["Example.NET", "a.example.org", "ü.test", "localhost"]
    host.write_settings("gateway", domains=domains)
    assert len(host.run_doctor("dns").describe("skipped")) == len(domains)


def test_name_server_option():
    """A name server is an IP address, because a name would need another name server."""
    assert lookup.parse_name_server("::1") == ("::1", 53)
    assert lookup.parse_name_server("[::1]:5353") == ("::1", 5353)
    for text in ("", "localhost", "127.0.0.1:65536"):
        assert "use an IP address" in invoke(f"doctor --name-server='{text}'", status=2).stderr
