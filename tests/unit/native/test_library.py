"""The native core is there where it can be, has Python's limits, and may be missing."""

import os
import re
import shutil

import pytest

from mailraft.node.mailstore import errors, rules
from mailraft.node.mailstore.accounts import accounts
from mailraft.node.native.library import PATH, Core, core
from mailraft.node.services import validate
from mailraft.node.services.mime import addresses, derive, message_ids, preview
from mailraft.node.services.writing import content
from mailraft.wire import bodies


@pytest.mark.skipif(not shutil.which(os.environ.get("CXX", "c++")), reason="no compiler")
def test_it_is_built():
    """The package installs without it in silence, and then its tests would only skip."""
    assert core.name == "native", core.why_not


def test_its_limits_are_those_of_python():
    """Each by its name."""
    modules = (rules, errors, accounts, addresses, derive, message_ids, preview)
    modules += (bodies, content, validate)
    python = {name.lstrip("_"): value for each in modules for name, value in vars(each).items()}
    source = "".join(each.read_text("utf-8") for each in PATH.parent.rglob("*.h"))
    found = re.findall(r"^constexpr \w+ (?!USUAL)(\w+) = ([\d']+);", source, re.MULTILINE)
    assert len(found) > 25
    assert {name: int(value.replace("'", "")) for name, value in found}.items() <= python.items()


@pytest.mark.parametrize(("content", "why"), [(None, "compiler"), (b"rubbish", "cannot be loaded")])
def test_without_it(tmp_path, content, why):
    """All work is left to Python, and the reason is known."""
    if content:
        (tmp_path / "core.so").write_bytes(content)
    missing = Core(tmp_path / "core.so")
    assert (missing.name, missing.derive(b"To: a@b\n\n")) == ("python", None)
    assert why in missing.why_not
