"""Loads the output of `mailraft domain dns` into nsd, and checks a bundle's host against it."""

import re
import shutil

import pytest

from doctor_host import run_doctor
from host_certificates import write_certificate
from local_up import invoke
from mailraft.cluster.local import ports
from name_servers import run_nsd
from setup_runs import Administrator, LoopbackHost, name_hosts


@pytest.mark.skipif(not shutil.which("nsd"), reason="nsd is not installed")
def test_printed_records(tmp_path, monkeypatch):
    """The printed records pass the check, and its advice for an empty zone names the same ones."""
    administrator, host = Administrator(tmp_path, monkeypatch), LoopbackHost(tmp_path / "host", 1)
    names = ("mail.example.org", "*.example.org")
    certificate, _ = write_certificate(tmp_path, "mail", *names)
    options = [
        f"--tls-certificate={certificate.name}",
        "--domain=bücher.example",
        "--set=pop3=true",
    ]
    administrator.create(*name_hosts(1), *options)
    host.install(administrator.open_bundle("mail1"), kinds=())
    # The installer makes this copy for the web process.
    shutil.copytree(host.locate("/etc/mailraft/tls"), host.locate("/etc/mailraft-web/tls"))

    def check(records):
        zone = f"mail.example.org. A 192.0.2.1\n{records}"
        with run_nsd(tmp_path, zone, *ports.choose(1)) as address:
            directory = host.locate("/etc/mailraft")
            return run_doctor("--dir", directory, "--only=dns", "--name-server", address)

    zone = invoke("domain dns example.org").stdout + invoke("domain dns bücher.example").stdout
    printed = [" ".join(line.split()) for line in zone.splitlines() if " IN " in line]
    report = check(zone)
    assert len(report.describe("ok")) == len(printed) == len(report.findings) - 1
    report.expect("warning", "autoconfig.xn--bcher-kva.example", "certificate")
    report = check("")
    report.expect("failed", "there is no MX record")
    assert re.findall("publish `(.*?)`", " ".join(f["advice"] for f in report.findings)) == printed
