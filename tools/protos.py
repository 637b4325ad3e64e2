"""Generates the protobuf stubs and checks the .proto files, without network access.

Commands:
    generate  write the stubs next to the .proto files
    check     print a diff and fail if the stubs are outdated
    lint      run buf lint
    breaking  run buf breaking against the last release in CHANGELOG.md

protoc compiles the files, because it finds google/rpc in site-packages, and buf checks the result.
"""

import difflib
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import google.rpc

from releases import CHANGELOG, find_last_release

ROOT = Path(__file__).parent.parent
PROTO = ROOT / "proto"
BIN = Path(sys.executable).parent
SITE_PACKAGES = Path(next(iter(google.rpc.__path__))).parent.parent
STUB_PATTERNS = ("*_pb2.py", "*_pb2.pyi", "*_pb2_grpc.py", "*_pb2_grpc.pyi")


def main(argv: list[str]) -> int:
    """Run the command that the arguments name, and return its exit status."""
    commands: dict[str, Callable[[], int]] = {
        "generate": generate,
        "check": check,
        "lint": lint,
        "breaking": breaking,
    }
    if len(argv) != 1 or argv[0] not in commands:
        print(f"usage: protos.py {'|'.join(commands)}", file=sys.stderr)
        return 2
    return commands[argv[0]]()


def generate() -> int:
    """Write the protobuf stubs, and remove those whose .proto file no longer exists."""
    with tempfile.TemporaryDirectory() as directory:
        generated = _generate_stubs(Path(directory))
    for name in _list_stubs() - generated.keys():
        (PROTO / name).unlink()
        print(f"removed proto/{name}")
    for name, content in sorted(generated.items()):
        target = PROTO / name
        if not target.exists() or target.read_bytes() != content:
            target.write_bytes(content)
            print(f"wrote proto/{name}")
    return 0


def check() -> int:
    """Compare the committed stubs with freshly generated ones, and return 1 if they differ."""
    with tempfile.TemporaryDirectory() as directory:
        generated = _generate_stubs(Path(directory))
    existing = _list_stubs()
    differing = [
        name
        for name in sorted(generated.keys() | existing)
        if name not in generated
        or name not in existing
        or (PROTO / name).read_bytes() != generated[name]
    ]
    for name in differing:
        now = (PROTO / name).read_text("utf-8") if name in existing else ""
        sys.stdout.writelines(
            difflib.unified_diff(
                now.splitlines(keepends=True),
                generated.get(name, b"").decode().splitlines(keepends=True),
                f"proto/{name} (current)",
                f"proto/{name} (generated)",
            )
        )
    if differing:
        print(f"{len(differing)} stubs differ from their .proto: run `make proto`")
    return 1 if differing else 0


def lint() -> int:
    """Check the .proto files against the lint rules in proto/buf.yaml."""
    with tempfile.TemporaryDirectory() as directory:
        return _run_buf("lint", compile_descriptors(PROTO, Path(directory) / "now.binpb"))


def breaking() -> int:
    """Check that the .proto files are compatible with the peers and stored data of the last
    release.
    """
    with tempfile.TemporaryDirectory() as directory:
        version, before = compile_last_release(Path(directory))
        if before is None:
            return 0
        now = compile_descriptors(PROTO, Path(directory) / "now.binpb")
        print(f"against {version}")
        return _run_buf("breaking", now, "--against", str(before), "--against-config", str(_RULES))


def compile_last_release(directory: Path) -> tuple[str, Path | None]:
    """Compile the .proto files of the last release, and return its version and descriptor set.

    The descriptor set is written into `directory`. Raises SystemExit if git lacks the release's
    commit.
    """
    release = find_last_release(CHANGELOG.read_text("utf-8"))
    if release is None:
        print("skipped: CHANGELOG.md records no released commit yet")
        return "", None
    archive = subprocess.run(
        ["git", "-C", str(ROOT), "archive", f"{release.commit}", "proto"],
        capture_output=True,
        check=False,
    )
    if archive.returncode != 0:
        reason = archive.stderr.decode().strip()
        raise SystemExit(f"cannot read release {release.version} from git: {reason}")
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    return release.version, compile_descriptors(directory / "proto", directory / "before.binpb")


_RULES = PROTO / "buf.yaml"


def _run_buf(command: str, descriptor_set: Path, *options: str) -> int:
    # The descriptor set includes third-party imports, which --path excludes from the checks.
    arguments = [str(BIN / "buf"), command, str(descriptor_set), "--config", str(_RULES), *options]
    return subprocess.run([*arguments, "--path", "mailraft"], check=False).returncode


def compile_descriptors(source: Path, target: Path) -> Path:
    """Compile all .proto files in `source` into one descriptor set with source positions for
    buf.
    """
    _run_protoc(
        source,
        "--include_imports",
        "--include_source_info",
        f"--descriptor_set_out={target}",
    )
    return target


def _generate_stubs(directory: Path) -> dict[str, bytes]:
    _run_protoc(
        PROTO,
        f"--python_out={directory}",
        f"--grpc_python_out={directory}",
        f"--mypy_out=quiet:{directory}",
        f"--mypy_grpc_out=quiet:{directory}",
        f"--plugin=protoc-gen-mypy={BIN / 'protoc-gen-mypy'}",
        f"--plugin=protoc-gen-mypy_grpc={BIN / 'protoc-gen-mypy_grpc'}",
    )
    files = [path for path in directory.rglob("*") if path.is_file()]
    return {path.relative_to(directory).as_posix(): path.read_bytes() for path in files}


def _list_stubs() -> set[str]:
    paths = [path for pattern in STUB_PATTERNS for path in PROTO.rglob(pattern)]
    return {path.relative_to(PROTO).as_posix() for path in paths}


def _run_protoc(source: Path, *options: str) -> None:
    names = sorted(path.relative_to(source).as_posix() for path in source.rglob("*.proto"))
    includes = [f"-I{source}", f"-I{SITE_PACKAGES}"]
    result = subprocess.run(
        [sys.executable, "-m", "grpc_tools.protoc", *includes, *options, *names], check=False
    )
    if result.returncode != 0:
        raise SystemExit(f"protoc failed on {source}")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
