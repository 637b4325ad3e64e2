"""Compiles the public API with the system's protoc, which is much older than that of grpcio."""

import shutil
import subprocess

import pytest

import commands


@pytest.mark.skipif(not shutil.which("protoc"), reason="protobuf-compiler is not installed")
async def test_the_system_protoc_compiles_the_api(tmp_path):
    """No file uses an option that Debian's protoc 3.21 lacks, such as debug_redact."""
    api = tmp_path / "api"
    await commands.run("protos", str(api))
    compile_api(api, tmp_path / "descriptors")
    assert b"IdentityService" in (tmp_path / "descriptors").read_bytes()


def compile_api(api, output):
    """Write the descriptors of all public files, or raise CalledProcessError."""
    files = sorted(api.glob("mailraft/v1/*.proto"))
    command = ["protoc", f"--proto_path={api}", f"--descriptor_set_out={output}", *files]
    subprocess.run(command, check=True, timeout=60)
