"""Collects the files from which a program in any language can call the API."""

from __future__ import annotations

import json
from importlib import import_module, resources
from pathlib import Path

from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorSet

from mailraft.client.service_config import build_service_config
from mailraft.wire.method_policies import PUBLIC_PACKAGE

# No file imports these, but they define the codes and the details of errors.
_ERROR_MODULES = ("google.rpc.code_pb2", "google.rpc.error_details_pb2")
# Every protobuf compiler has its own copy of these files, which must match its runtime.
_WELL_KNOWN_DIRECTORY = "google/protobuf"


def write_contract(directory: Path, *, java_multiple_files: bool = False) -> list[str]:
    """Write the .proto files, their descriptor set and the service configuration to a directory.

    Return the relative paths of the files. Existing files of those names are replaced.
    """
    contents = build_contract(java_multiple_files=java_multiple_files)
    for name, content in contents.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
    return sorted(contents)


def build_contract(*, java_multiple_files: bool = False) -> dict[str, bytes]:
    """Return the content of each file by its relative path."""
    descriptors = FileDescriptorSet()
    contents: dict[str, bytes] = {}
    for file in _list_files():
        descriptor = descriptors.file.add()
        descriptor.ParseFromString(file.serialized_pb)
        parent, _, name = file.name.rpartition("/")
        if parent != _WELL_KNOWN_DIRECTORY:
            contents[file.name] = (resources.files(parent.replace("/", ".")) / name).read_bytes()
        # As a default, this option would rename the classes that existing Java programs use.
        if java_multiple_files and file.package == PUBLIC_PACKAGE:
            contents[file.name] += b"\noption java_multiple_files = true;\n"
            descriptor.options.java_multiple_files = True
    contents["descriptors.binpb"] = descriptors.SerializeToString()
    contents["service_config.json"] = f"{json.dumps(build_service_config(), indent=2)}\n".encode()
    return contents


def _list_files() -> list[FileDescriptor]:
    """Return the files of the public API and all their imports, each after its own imports."""
    files: dict[str, FileDescriptor] = {}

    def add(file: FileDescriptor) -> None:
        if file.name not in files:
            for imported in file.dependencies:
                add(imported)
            files[file.name] = file

    paths = sorted(Path(each.name) for each in resources.files(PUBLIC_PACKAGE).iterdir())
    modules = [f"{PUBLIC_PACKAGE}.{each.stem}_pb2" for each in paths if each.suffix == ".proto"]
    for module in (*modules, *_ERROR_MODULES):
        add(import_module(module).DESCRIPTOR)
    return list(files.values())
