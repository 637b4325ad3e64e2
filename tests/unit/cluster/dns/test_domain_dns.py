"""Tests `mailraft domain dns`."""

from pathlib import Path

import dns.zone
import pytest

from local_up import invoke, invoke_json
from setup_runs import Administrator, name_hosts

GUIDE = (Path(__file__).parents[4] / "docs" / "dns.md").read_text()


def list_values(arguments):
    """Return the value of each record by its name and type."""
    records = invoke_json(f"domain dns {arguments}")["records"]
    return {f"{each['name']} {each['type']}": each["value"] for each in records}


def test_without_a_description():
    """The command states its assumption, and prints the manual's records as a valid zone."""
    result = invoke("domain dns Example.ORG.")
    assert "assuming the mail server mail.example.org" in result.stderr
    dns.zone.from_text(result.stdout, "example.org", check_origin=False)
    printed = [line for line in result.stdout.splitlines() if " IN " in line]
    assert printed == [line.strip() for line in GUIDE.splitlines() if " IN " in line]


def test_options():
    """Names are converted to ASCII, and no record lies outside the domain's zone."""
    values = list_values("bücher.example --hostname mx.example.net --pop3 --web-host w.example.net")
    assert all("xn--bcher-kva.example " in name for name in values)
    assert values["_pop3s._tcp.xn--bcher-kva.example SRV"] == "20 1 995 mx.example.net."
    assert values["autoconfig.xn--bcher-kva.example CNAME"] == "w.example.net."
    with_jmap = list_values("example.org --jmap")
    assert with_jmap["_jmap._tcp.example.org SRV"] == "0 1 8443 mail.example.org."
    assert "auto" not in str(list_values("example.org --no-web"))
    assert invoke("domain dns example.org --hostname example.org").stdout.count("v=spf1") == 1


@pytest.mark.parametrize(
    "name", ["", "org", "a..org", "a@b.org", "a.org\n", "a.org;", "192.0.2.1", "a" * 64 + ".org"]
)
@pytest.mark.parametrize("before", ["", "a.org --hostname", "a.org --web-host"])
def test_bad_name(before, name):
    """Text that is not a domain name never reaches the zone file."""
    assert "not a fully qualified" in invoke(f"domain dns {before} '{name}'", status=2).stderr


@pytest.mark.slow
def test_with_a_description(tmp_path, monkeypatch):
    """The records follow the description, also while the cluster does not run."""
    administrator = Administrator(tmp_path, monkeypatch)
    administrator.create(*name_hosts(1))
    described = invoke("domain dns example.org")
    assert described.output == invoke("domain dns example.org --hostname mail.example.org").stdout
    administrator.setup(
        "--set=pop3=true", "--set=jmap=true", "--set=gateway.imaps_address=0.0.0.0:9993"
    )
    values = list_values("example.net")
    assert values["example.net MX"] == "10 mail.example.org."
    assert values["_imaps._tcp.example.net SRV"] == "0 1 9993 mail.example.org."
    assert values["_jmap._tcp.example.net SRV"] == "0 1 8443 mail.example.org."
    assert "_pop3._tcp.example.net SRV" in values
    assert "domain add example.net`" in invoke("domain dns example.net").stderr


@pytest.mark.slow
def test_settings_of_the_dkim_guide(tmp_path, monkeypatch):
    """The setup accepts the options that connect rspamd."""
    options = GUIDE.partition("mailraft setup ~/mail")[2].partition("```")[0].replace("\\", "")
    administrator = Administrator(tmp_path, monkeypatch)
    administrator.create(*name_hosts(1), *options.split())
    assert administrator.read_settings("mail1", "gateway")["spam_to_junk"] is True
