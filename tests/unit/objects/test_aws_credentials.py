"""Tests of HTTPS and of each source of AWS credentials, against one server on loopback."""

from __future__ import annotations

import json
import os
import re
import ssl
import threading
import time
from collections.abc import Iterator
from datetime import datetime, timedelta, timezone
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest

from host_certificates import write_certificate
from mailraft.objects import credential_process
from mailraft.objects.aws_config import load_aws_config
from mailraft.objects.s3 import BucketDeniedError, BucketError, S3Bucket
from seaweedfs import ACCESS_KEY, use_endpoint

EXPIRATION = "2999-01-01T00:00:00Z"
OUTPUT = {"Version": 1, "AccessKeyId": "a", "SecretAccessKey": "hunter2"}


class IdentityHandler(BaseHTTPRequestHandler):
    """Serves STS, container credentials, and objects that contain the signing key's ID."""

    def do_GET(self) -> None:
        authorization = self.headers.get("Authorization", "")
        if self.command == "POST" and "WebIdentityToken=web-token" in self.path:
            body = (
                "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>"
                "<AccessKeyId>web</AccessKeyId><SecretAccessKey>s</SecretAccessKey>"
                f"<SessionToken>t</SessionToken><Expiration>{EXPIRATION}</Expiration></Credentials>"
                "</AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
            )
        elif (self.path, authorization) == ("/container", "container-token"):
            fields = {"AccessKeyId": "container", "SecretAccessKey": "s", "Token": "t"}
            body = json.dumps(fields | {"Expiration": EXPIRATION})
        elif match := re.search(r"Credential=([^/]+)", authorization):
            body = match[1]
        else:
            self.send_error(403)
            return
        self.send_response(200)
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", self.date_time_string())
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    do_POST = do_PUT = do_GET  # noqa: N815

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def endpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Yield the URL of an HTTPS server that stands in for every AWS service."""
    certificate, key = write_certificate(tmp_path, "s3", "localhost")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    with HTTPServer(("127.0.0.1", 0), IdentityHandler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        url = f"https://localhost:{server.server_port}"
        use_endpoint(monkeypatch, server.server_port)
        # If a source of credentials were ignored, the fallback must not leave this machine either.
        for name in ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_STS", "AWS_METADATA_ENDPOINT"):
            monkeypatch.setenv(name, url)
        monkeypatch.setenv("NO_PROXY", "localhost,127.0.0.1")
        monkeypatch.setenv("AWS_CA_BUNDLE", str(certificate))
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield url
        server.shutdown()
        thread.join()


@pytest.fixture
def profile(endpoint: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:  # noqa: ARG001
    """Remove the access key from the environment, and return the path of the config file."""
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    return tmp_path / "config"


def open_bucket(**variables: str) -> S3Bucket:
    """Open a bucket with the environment of this process and the given variables."""
    return S3Bucket("s3://bucket", load_aws_config({**os.environ, **variables}), timeout_s=30)


def get_identity(bucket: S3Bucket) -> str:
    """Return the ID of the access key that signs the next request."""
    return bucket.get("name").data.decode()


def test_https_verifies_the_certificate(endpoint: str, tmp_path: Path) -> None:
    """A certificate that is not trusted is named as the cause, and is not taken for an outage."""
    assert get_identity(open_bucket()) == ACCESS_KEY
    for variables, cause in (
        ({"AWS_CA_BUNDLE": ""}, "certificate was rejected.*AWS_CA_BUNDLE"),
        ({"AWS_ENDPOINT_URL": endpoint.replace("localhost", "127.0.0.1")}, "NotValidForName"),
        ({"AWS_CA_BUNDLE": str(tmp_path / "missing")}, "cannot read the CA bundle"),
    ):
        with pytest.raises(BucketError, match=cause) as raised:
            get_identity(open_bucket(**variables))
        assert raised.type is BucketError


def test_the_configured_endpoint_is_used(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The environment of the process, which obstore also reads, does not take precedence."""
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", endpoint.replace("localhost", "127.0.0.1"))
    assert get_identity(open_bucket(AWS_ENDPOINT_URL_S3=endpoint)) == ACCESS_KEY


def test_a_web_identity(profile: Path, tmp_path: Path) -> None:
    """The token file and the role may come from the profile."""
    token = tmp_path / "token"
    profile.write_text(f"[default]\nrole_arn = arn\nweb_identity_token_file = {token}\n")
    with pytest.raises(BucketError, match="cannot read the web identity token file"):
        open_bucket()
    token.write_text("web-token")
    assert get_identity(open_bucket()) == "web"


@pytest.mark.usefixtures("profile")
def test_container_credentials(
    endpoint: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The variables of EKS Pod Identity are used."""
    (tmp_path / "token").write_text("container-token")
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{endpoint}/container")
    monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(tmp_path / "token"))
    assert get_identity(open_bucket()) == "container"


def test_a_credential_process_is_run_again_before_its_credentials_expire(
    profile: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a renewal fails, the previous credentials are used for as long as they are valid."""
    output, now_s = tmp_path / "the output", time.time()
    monkeypatch.setattr(credential_process, "time", SimpleNamespace(time=lambda: now_s))
    profile.write_text(f'[default]\ncredential_process = cat "{output}"\n')

    def issue(key_id: str) -> None:
        expiration = datetime.fromtimestamp(now_s + 3600, timezone(timedelta(hours=2))).isoformat()
        fields = {"Version": 1, "AccessKeyId": key_id, "SecretAccessKey": "s"}
        output.write_text(json.dumps(fields | {"SessionToken": "t", "Expiration": expiration}))

    bucket = open_bucket()
    for key_id, expected, elapsed_s in (("a", "a", 2900), ("b", "a", 200), ("c", "c", 3500)):
        issue(key_id)
        assert get_identity(bucket) == expected
        now_s += elapsed_s
    output.unlink()
    assert get_identity(bucket) == "c"
    now_s += 200
    with pytest.raises(BucketDeniedError, match=r"credential_process .* status 1: cat: "):
        get_identity(bucket)


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("/nonexistent/program hunter2", "cannot be started"),
        ("echo 'hunter2", "cannot be started"),
        ("echo hunter2", "did not print a JSON object"),
        ("echo []", "did not print a JSON object"),
        (
            f"echo '{json.dumps(OUTPUT | {'Version': 2})}'",
            "Version 1",
        ),
        (f"echo '{json.dumps(OUTPUT | {'Expiration': '2001-01-01T00:00:00Z'})}'", "have expired"),
    ],
)
def test_a_failed_credential_process_is_named(profile: Path, command: str, cause: str) -> None:
    """The error contains neither the arguments nor the output, which may hold secrets."""
    profile.write_text(f"[default]\ncredential_process = {command}\n")
    with pytest.raises(BucketDeniedError, match=f"credential_process .*{cause}") as raised:
        get_identity(open_bucket())
    assert "hunter2" not in str(raised.value)
