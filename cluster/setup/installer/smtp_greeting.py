"""Requires a greeting from the SMTP services of the running Postfix.

master(8) accepts connections even if smtpd(8) exits whenever it starts, so neither an open port
nor `postfix status` shows that mail is accepted.
"""

from __future__ import annotations

import re

from . import submissions
from .context import Installation
from .errors import InstallError

_WAIT_S = 30.0
_PORTS = {"smtp": 25, "25": 25, "submission": 587, "587": 587}
# A server that restricts its clients may greet this host with 554 (RFC 5321, section 3.1).
_GREETINGS = ("220", "554")
_LOOPBACK = ("127.0.0.1", "::1")


def require_greetings(run: Installation) -> None:
    """Raise InstallError unless the services on the ports 25, 465 and 587 send a greeting."""
    host = run.host
    deadline = host.now() + min(_WAIT_S, run.options.timeout_s)
    for name, addresses, port in _list_services(run):
        while not any(host.read_greeting(each, port).startswith(_GREETINGS) for each in addresses):
            if host.now() >= deadline:
                raise InstallError(
                    f"Postfix sends no SMTP greeting on port {port} (the service {name})",
                    "see `journalctl --unit 'postfix*'`, correct the cause and run this command "
                    "again",
                )
            host.sleep(1)


def _list_services(run: Installation) -> list[tuple[str, list[str], int]]:
    """Return the name, the possible addresses and the port of each service that must greet."""
    main = _parse_parameters(run.host.run("postconf", "-nx"))
    overrides = _parse_parameters(run.host.run("postconf", "-Px"))
    # A changed inet_interfaces takes effect only at the next restart.
    interfaces = re.findall(r"[^\s,\[\]]+", main.get("inet_interfaces", ""))
    default = [*_LOOPBACK, *(each for each in interfaces if each not in ("all", "loopback-only"))]
    ports = dict(_PORTS)
    # The administrator's own service on port 465 may require a client certificate.
    if submissions.SERVICE in run.state.postfix:
        ports["submissions"] = submissions.PORT
    services = []
    for line in run.host.run("postconf", "-M").splitlines():
        name, kind, *fields = line.split()
        address, _, port = name.rpartition(":")
        if kind != "inet" or port not in ports or fields[5] not in ("smtpd", "postscreen"):
            continue
        protocol = f"{fields[5]}_upstream_proxy_protocol"
        # Such a service waits for the header of a load balancer before it greets.
        if not overrides.get(f"{name}/inet/{protocol}", main.get(protocol)):
            services.append((name, [address.strip("[]")] if address else default, ports[port]))
    return services


def _parse_parameters(output: str) -> dict[str, str]:
    pairs = (line.partition("=") for line in output.splitlines())
    return {name.strip(): value.strip() for name, _, value in pairs}
