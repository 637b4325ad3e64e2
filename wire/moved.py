"""Lets programs import a moved module by the name that it had in an earlier release."""

import importlib
import sys
from collections.abc import Mapping, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

from mailraft.wire.moved_modules import MOVED_MODULES


class _AliasFinder(MetaPathFinder, Loader):
    """Resolves an old name to the same module object, so that no class is defined twice."""

    def __init__(self, aliases: Mapping[str, str]) -> None:
        self._aliases = aliases

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in self._aliases else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(self._aliases[spec.name])
        spec.loader_state = module.__spec__  # The import system is about to overwrite it.
        return module

    def exec_module(self, module: ModuleType) -> None:
        spec = module.__spec__
        assert spec is not None
        module.__spec__ = spec.loader_state


def install_import_aliases() -> None:
    """Make every name in MOVED_MODULES importable. No module is imported until it is requested."""
    aliases = {}
    for old, new in MOVED_MODULES.items():
        aliases[f"mailraft.{old}"] = f"mailraft.{new}"
        # `from old_package import module` searches under the current name of the package.
        package, _, module = old.rpartition(".")
        if package in MOVED_MODULES and (searched := f"{MOVED_MODULES[package]}.{module}") != new:
            aliases[f"mailraft.{searched}"] = f"mailraft.{new}"
    # The finder goes first because the standard one would search the directory of a moved package
    # and load a second copy of each of its modules under the old name.
    sys.meta_path.insert(0, _AliasFinder(aliases))
