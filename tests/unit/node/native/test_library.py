"""Tests of how the native core is built and loaded, and of the limits compiled into it."""

import os
import re
import shutil
import subprocess
from importlib import metadata

import pytest

from mailraft.mime import addresses, message_ids, preview
from mailraft.node.mailstore import errors, rules
from mailraft.node.mailstore.accounts import accounts
from mailraft.node.native import build_id
from mailraft.node.native.library import PATH, NativeCore, core
from mailraft.node.services import validate
from mailraft.node.services.mime import derive
from mailraft.node.services.writing import content
from mailraft.wire import bodies


@pytest.mark.skipif(not shutil.which(os.environ.get("CXX", "c++")), reason="no compiler")
def test_the_native_core_is_built_if_a_compiler_exists():
    """The native core is loaded if a compiler exists; otherwise its tests would silently skip."""
    assert core.name == "native", core.unavailable_reason


def test_native_constants_equal_the_python_constants():
    """Each numeric constant in the C++ sources equals the Python constant with the same name."""
    modules = (rules, errors, accounts, addresses, derive, message_ids, preview)
    modules += (bodies, content, validate)
    python = {name.lstrip("_"): value for each in modules for name, value in vars(each).items()}
    source = "".join(each.read_text("utf-8") for each in PATH.parent.rglob("*.h"))
    constants = re.findall(r"^constexpr \w+ (?!FAST_)(\w+) = ([\d']+);", source, re.MULTILINE)
    assert len(constants) > 25
    assert {
        name: int(value.replace("'", "")) for name, value in constants
    }.items() <= python.items()


@pytest.mark.parametrize(
    ("content", "reason"), [(None, "compiler"), (b"rubbish", "cannot be loaded")]
)
def test_python_is_used_without_the_native_library(tmp_path, content, reason):
    """If the library is missing or invalid, Python is used and the reason is reported."""
    if content:
        (tmp_path / "core.so").write_bytes(content)
    missing = NativeCore(tmp_path / "core.so")
    assert (missing.name, missing.derive(b"To: a@b\n\n")) == ("python", None)
    assert reason in missing.unavailable_reason


@pytest.mark.skipif(not shutil.which("c++"), reason="no compiler")
@pytest.mark.parametrize(
    "built", [None, build_id.build_id("0.1.0"), f"{metadata.version('mailraft')}/other sources"]
)
def test_a_core_of_another_version_is_not_used(tmp_path, built):
    """A library is not loaded if its build id is absent, or from another release or source tree."""
    source = "" if built is None else f'extern "C" auto mailraft_build_id() {{ return "{built}"; }}'
    (tmp_path / "core.cpp").write_text(source)
    command = [shutil.which("c++"), "-shared", "-fPIC", "core.cpp", "-o", "core.so"]
    subprocess.run(command, cwd=tmp_path, check=True)
    stale = NativeCore(tmp_path / "core.so")
    assert (stale.name, stale.derive(b"To: a@b\n\n")) == ("python", None)
    assert "another version" in stale.unavailable_reason


def test_without_sources_the_version_decides(tmp_path):
    """Without C++ sources, as in a wheel, only the version of the build id is compared."""
    assert build_id.is_current("1.0/digest", "1.0", tmp_path)
    assert not build_id.is_current("0.9/digest", "1.0", tmp_path)
