"""A small S3 server on loopback, to which a test gives the peculiarities of a real provider.

Examples are the checksum header that Object Lock requires, the status 501 for conditional writes, a
proxy's 404, and the empty objects that a console creates for folders.
"""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

from mailraft.objects import s3
from mailraft.objects.aws_config import load_aws_config
from memory_bucket import compute_etag
from seaweedfs import use_endpoint

PAGE_SIZE = 1000


class S3Request(BaseHTTPRequestHandler):
    """One request. Its `kind` is GET, PUT, LIST or DELETE."""

    server: ScriptedS3Server

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        self.key, self.query = unquote(url.path[1:]).partition("/")[2], dict(parse_qsl(url.query))
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.kind = self.command if self.key else {"GET": "LIST", "POST": "DELETE"}[self.command]
        self.server.requests.append(self)
        if failure := self.server.intercept(self):
            self._fail(*failure)
        else:
            getattr(self, f"_{self.kind.lower()}")(self.server.objects)

    do_PUT = do_POST = do_DELETE = do_GET  # noqa: N815

    def _get(self, objects: dict[str, bytes]) -> None:
        content = objects.get(self.key)
        bounds = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        if content is None:
            self._fail(404, "NoSuchKey")
        elif bounds and self.server.serves_ranges:
            start = int(bounds[1])
            part = content[start : int(bounds[2]) + 1]
            extent = f"bytes {start}-{start + len(part) - 1}/{len(content)}"
            self._respond(206, part, compute_etag(content), extent)
        else:
            self._respond(200, content, compute_etag(content))

    def _put(self, objects: dict[str, bytes]) -> None:
        etag = compute_etag(objects[self.key]) if self.key in objects else ""
        expected = self.server.format_condition(etag)
        if self.headers.get("If-Match", expected) != expected or (
            etag and "If-None-Match" in self.headers
        ):
            self._fail(412, "PreconditionFailed")
        else:
            objects[self.key] = self.body
            self._respond(200, b"", compute_etag(self.body))

    def _list(self, objects: dict[str, bytes]) -> None:
        after = self.query.get("continuation-token") or self.query.get("start-after", "")
        keys = sorted(
            e for e in objects if e.startswith(self.query.get("prefix", "")) and e > after
        )
        text = "".join(
            f"<Contents><Key>{key}</Key><Size>{len(objects[key])}</Size>"
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for key in keys[:PAGE_SIZE]
        )
        if keys[PAGE_SIZE:]:
            text += f"<NextContinuationToken>{keys[PAGE_SIZE - 1]}</NextContinuationToken>"
        self._respond(200, f"<ListBucketResult>{text}</ListBucketResult>".encode())

    def _delete(self, objects: dict[str, bytes]) -> None:
        """Delete objects, and report a missing one as an error, which some providers do."""
        text = "".join(
            f"<Deleted><Key>{key}</Key></Deleted>"
            if objects.pop(key, None) is not None
            else f"<Error><Key>{key}</Key><Code>NoSuchKey</Code><Message>Text</Message></Error>"
            for key in re.findall("<Key>(.*?)</Key>", self.body.decode()) or [self.key]
        )
        self._respond(200, f"<DeleteResult>{text}</DeleteResult>".encode())

    def _fail(self, status: int, code: str, message: str = "Text") -> None:
        error = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"
        self._respond(status, error.encode() if code else b"page not found")

    def _respond(self, status: int, body: bytes, etag: str = '""', extent: str = "") -> None:
        self.send_response(status)
        if extent:
            self.send_header("Content-Range", extent)
        self.send_header("ETag", etag)
        self.send_header("Last-Modified", self.date_time_string())
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


class ScriptedS3Server(ThreadingHTTPServer):
    """A server with one bucket, whose attributes a test may replace.

    `intercept` returns the status, the code and optionally the message with which a request fails.
    `format_condition` returns the value of If-Match that the server accepts for an ETag.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), S3Request)
        self.objects: dict[str, bytes] = {}
        self.serves_ranges = False
        self.requests: list[S3Request] = []
        self.intercept: Callable[[S3Request], tuple | None] = lambda _: None
        self.format_condition: Callable[[str], str] = lambda etag: etag

    def open(self) -> s3.S3Bucket:
        return s3.S3Bucket("s3://bucket/mail", load_aws_config(os.environ))


@contextmanager
def run_scripted_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[ScriptedS3Server]:
    """Run a server, point the AWS environment at it, and limit each request to one retry."""
    with ScriptedS3Server() as server:
        use_endpoint(monkeypatch, server.server_port)
        monkeypatch.setattr(s3, "BACKOFF_S_MIN", 0.001)
        monkeypatch.setattr(s3, "RETRY_S_MAX", 0)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
