"""Tests what plain stubs rely on: `mailraft protos`, the service configuration and reflection."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pb2, descriptor_pool
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from cli_runner import run_line
from mailraft.client import Client
from mailraft.client.ids import request_ids
from mailraft.client.service_config import build_service_config
from mailraft.node.services.accounts.accounts import AccountHandler
from mailraft.router.core.methods import METHODS
from mailraft.v1 import account_pb2, account_pb2_grpc
from mailraft.wire import errors
from mailraft.wire.credentials import Credentials, open_channel
from served_node import serve_node
from two_ports import serve_node_and_router

WITHOUT_EXTRAS = """
import sys
sys.modules |= dict.fromkeys(["typer", "rich", "pydantic", "structlog", "grpc_tools"])
from mailraft.cluster.cli import main
main()
"""


@pytest.mark.slow
def test_the_base_installation_writes_files_that_compile(tmp_path: Path) -> None:
    """The command needs no extra, and protoc needs no other directory."""
    subprocess.run([sys.executable, "-c", WITHOUT_EXTRAS, "protos", tmp_path], check=True)
    names = [str(each.relative_to(tmp_path)) for each in tmp_path.rglob("*.proto")]
    assert {each.rpartition("/")[0] for each in names} == {"mailraft/v1", "google/rpc"}
    protoc = [sys.executable, "-Im", "grpc_tools.protoc", "-I.", "--descriptor_set_out=out"]
    subprocess.run([*protoc, *names], cwd=tmp_path, check=True)


def test_the_descriptor_set_is_complete(tmp_path: Path) -> None:
    """The descriptor set loads into an empty pool and has every method, also after a second run."""
    planned = json.loads(run_line(f"protos {tmp_path}/new/api --dry-run --json").stdout)
    assert "descriptors.binpb" in planned["files"]
    assert not list(tmp_path.iterdir())
    for _ in range(2):
        assert run_line(f"protos {tmp_path}/new/api").exit_code == 0
    pool, serialized = descriptor_pool.DescriptorPool(), tmp_path / "new/api/descriptors.binpb"
    for file in descriptor_pb2.FileDescriptorSet.FromString(serialized.read_bytes()).file:
        pool.Add(file)
    for method in METHODS.values():
        assert pool.FindMethodByName(f"{method.service}.{method.name}")


@pytest.mark.parametrize("option", ["", "--java-multiple-files"])
def test_java_classes_are_top_level_only_on_request(tmp_path: Path, option: str) -> None:
    """The option is in the compiled files, and the default keeps the released names."""
    assert run_line(f"protos {tmp_path} {option}").exit_code == 0
    protoc = [sys.executable, "-Im", "grpc_tools.protoc", "-I.", "--descriptor_set_out=out"]
    subprocess.run([*protoc, "mailraft/v1/account.proto"], cwd=tmp_path, check=True)
    [file] = descriptor_pb2.FileDescriptorSet.FromString((tmp_path / "out").read_bytes()).file
    assert file.options.java_multiple_files == bool(option)


def test_a_directory_that_cannot_be_written(tmp_path: Path) -> None:
    """The error names the path and the cause."""
    (tmp_path / "file").touch()
    result = run_line(f"protos {tmp_path}/file")
    assert result.exit_code == 2
    assert f"{tmp_path}/file" in result.stderr
    assert "Not a directory" in result.stderr


def test_each_method_has_one_policy() -> None:
    """Streams have no timeout, and gRPC does not replay the requests of a stream."""
    policies = [
        (name["method"], each.get("timeout"), "retryPolicy" in each)
        for each in build_service_config()["methodConfig"]
        for name in each["name"]
    ]
    assert sorted(name for name, *_ in policies) == sorted(each.name for each in METHODS.values())
    assert set(policies) >= {
        ("GetMessage", "10s", True),
        ("SearchMessages", "60s", True),
        ("ModifyKeywords", "60s", True),
        ("DownloadPart", None, True),
        ("UploadBlob", None, False),
        ("Watch", None, False),
    }


@pytest.mark.slow
def test_grpc_retries_only_temporary_errors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write whose response is lost takes effect once, and OVER_QUOTA is not retried."""
    create = AccountHandler.CreateAccount
    failures: list[Exception] = []

    async def create_and_fail(*arguments: Any) -> Any:
        response = await create(*arguments)
        if failures:
            raise failures.pop()
        return response

    monkeypatch.setattr(AccountHandler, "CreateAccount", create_and_fail)
    options = [("grpc.service_config", json.dumps(build_service_config()))]
    with serve_node(tmp_path) as address, grpc.insecure_channel(address, options) as channel:
        with Client(address, insecure=True) as mail:
            mail.create_account("bob")  # This waits for the first election.
        failures += [errors.CommitUnknownError(), errors.CommitUnknownError()]
        call = account_pb2_grpc.AccountServiceStub(channel).CreateAccount
        request = account_pb2.CreateAccountRequest(
            account_id="alice", request_id=request_ids.next()
        )
        # With an epoch, the node leaves all retries to its caller.
        assert call(request, metadata=[("x-mailraft-epoch", "1")]).state
        assert not failures
        failures.append(errors.OverQuotaError())
        with pytest.raises(grpc.RpcError, match="RESOURCE_EXHAUSTED"):
            call(request)


@pytest.mark.slow
async def test_reflection_describes_methods(tmp_path: Path) -> None:
    """Nodes and routers return the file of every method, and NOT_FOUND for an unknown symbol."""
    unknown = ["mailraft.v1.BlobService.Missing", "mailraft.v1.Missing.GetBlob", "", "."]
    symbols = [f"{each.service}.{each.name}" for each in METHODS.values()] + unknown
    requests = [reflection_pb2.ServerReflectionRequest(file_containing_symbol=s) for s in symbols]
    async with serve_node_and_router(tmp_path) as ports:
        for address in ports.addresses.values():
            async with open_channel(address, Credentials(ports.certs, "client")) as channel:
                stub = reflection_pb2_grpc.ServerReflectionStub(channel)
                responses = [each async for each in stub.ServerReflectionInfo(iter(requests))]
            for symbol, response in zip(symbols, responses, strict=True):
                if symbol in unknown:
                    assert response.error_response.error_code == grpc.StatusCode.NOT_FOUND.value[0]
                    continue
                serialized = response.file_descriptor_response.file_descriptor_proto[0]
                [service] = descriptor_pb2.FileDescriptorProto.FromString(serialized).service
                assert symbol in [f"mailraft.v1.{service.name}.{m.name}" for m in service.method]
