"""Name servers on loopback. Each serves the root zone, so it never refers to another server."""

from __future__ import annotations

import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import dns.message
import dns.rcode
import dns.zone

from private_network import run_server

_ROOT = "$TTL 60\n. IN SOA localhost. root.localhost. 1 60 60 60 60\n. IN NS localhost.\n"
_NSD_CONFIGURATION = """
server:
  ip-address: 127.0.0.1@{port}
  username: ""
  zonesdir: "{directory}"
  xfrdir: "{directory}"
  database: ""
  pidfile: ""
  xfrdfile: ""
  zonelistfile: "zone.list"
  rrl-ratelimit: 0
remote-control:
  control-enable: no
zone:
  name: "."
  zonefile: "root.zone"
"""


@contextmanager
def run_nsd(directory: Path, records: str, port: int = 53) -> Iterator[str]:
    """Serve the lines of a zone file with nsd, and yield its address."""
    (directory / "root.zone").write_text(_ROOT + records)
    (directory / "nsd.conf").write_text(_NSD_CONFIGURATION.format(directory=directory, port=port))
    with run_server(["nsd", "-d", "-c", directory / "nsd.conf"], port):
        yield f"127.0.0.1:{port}"


@contextmanager
def serve_records(records: str) -> Iterator[str]:
    """Serve the lines of a zone file from a thread, and yield its address.

    Queries for names that start with `servfail.` fail.
    """
    zone = dns.zone.from_text(_ROOT + records, ".", relativize=False)

    def respond(request, client, _server) -> None:
        data, connection = request
        response = dns.message.make_response(dns.message.from_wire(data))
        name, kind = response.question[0].name, response.question[0].rdtype
        if alias := zone.get_rrset(name, "CNAME"):
            response.answer.append(alias)
            name = alias[0].target
        if found := zone.get_rrset(name, kind):
            response.answer.append(found)
        elif name not in zone:
            response.set_rcode(dns.rcode.SERVFAIL if name[0] == b"servfail" else dns.rcode.NXDOMAIN)
        connection.sendto(response.to_wire(), client)

    with socketserver.UDPServer(("127.0.0.1", 0), respond) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.005,))
        thread.start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join()
