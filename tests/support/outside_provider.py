"""Serves the DNS and the mail of example.net on a test network, as another provider would.

The arguments of this program are its address, a certificate and a key. It prints a line of JSON for
each message, which says whether the sender has used STARTTLS.
"""

from __future__ import annotations

import json
import socket
import socketserver
import ssl
import struct
import sys
import threading

_DOMAIN = b"\x07example\x03net\x00"
_TYPE_A = 1
_HEADER_BYTES = 12


class NameHandler(socketserver.BaseRequestHandler):
    """Knows only the address of the domain, which RFC 5321 section 5.1 takes for its MX host."""

    def handle(self) -> None:
        query, connection = self.request
        name_end = query.index(b"\0", _HEADER_BYTES) + 1
        question = query[_HEADER_BYTES : name_end + 4]
        [record_type] = struct.unpack_from("!H", query, name_end)
        exists = query[_HEADER_BYTES:name_end].lower() == _DOMAIN
        answer = b""
        if exists and record_type == _TYPE_A:
            address = socket.inet_aton(connection.getsockname()[0])
            answer = struct.pack("!HHHIH", 0xC000 | _HEADER_BYTES, _TYPE_A, 1, 60, 4) + address
        flags = 0x8580 if exists else 0x8583  # The latter is NXDOMAIN.
        header = query[:2] + struct.pack("!5H", flags, 1, bool(answer), 0, 0)
        connection.sendto(header + question + answer, self.client_address)


class MailHandler(socketserver.BaseRequestHandler):
    """Accepts every message, and offers STARTTLS."""

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)

    def handle(self) -> None:
        connection = self.request
        lines = connection.makefile("rb")
        recipients = []
        connection.sendall(b"220 example.net\r\n")
        while command := lines.readline().decode().strip():
            is_tls = isinstance(connection, ssl.SSLSocket)
            reply = b"250 OK\r\n"
            if command.startswith("EHLO") and not is_tls:
                reply = b"250-example.net\r\n250 STARTTLS\r\n"
            elif command == "STARTTLS":
                connection.sendall(b"220 Ready\r\n")
                connection = self.context.wrap_socket(connection, server_side=True)
                lines = connection.makefile("rb")
                continue
            elif command.startswith("RCPT"):
                recipients.append(command[command.index("<") + 1 : command.index(">")])
            elif command == "DATA":
                connection.sendall(b"354 Continue\r\n")
                text = read_data(lines)
                print(json.dumps({"tls": is_tls, "to": recipients, "text": text}), flush=True)
                recipients = []
            elif command == "QUIT":
                connection.sendall(b"221 Bye\r\n")
                return
            connection.sendall(reply)


def read_data(lines) -> str:
    """Read a message up to its final dot."""
    text = b""
    for line in lines:
        if line == b".\r\n":
            return text.decode(errors="replace")
        text += line
    raise ConnectionError("the sender has closed the connection")


def main(address: str, certificate: str, key: str) -> None:
    """Serve until the process is killed."""
    MailHandler.context.load_cert_chain(certificate, key)
    names = socketserver.UDPServer((address, 53), NameHandler)
    threading.Thread(target=names.serve_forever, daemon=True).start()
    socketserver.ThreadingTCPServer((address, 25), MailHandler).serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
