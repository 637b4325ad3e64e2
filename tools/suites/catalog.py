"""Reads the list of test suites. The comment at the top of that file explains its keys."""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

LIST = Path("tests/suites.toml")
LEVELS = ("commit", "nightly", "release")


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """A suite without variants, or one variant of a suite."""

    name: str
    level: str
    description: str
    minutes: int
    run: Sequence[str] = ()  # The Makefile itself has the recipes of `lint` and `test`.
    after: Sequence[str] = ()
    needs: str = ""
    packages: str = ""
    options: str = ""
    builds: Sequence[str] = ()
    aliases: Sequence[str] = ()
    slices: Sequence[str] = ()
    variables: str = ""
    parallel: bool = False


@dataclass(frozen=True, slots=True)
class Suite:
    """One entry of the list."""

    name: str
    level: str
    description: str
    targets: Sequence[Target]

    @property
    def has_variants(self) -> bool:
        return self.targets[0].name != self.name


@dataclass(frozen=True, slots=True)
class Catalog:
    """The contents of the list."""

    suites: Sequence[Suite]
    # The paths after whose change each benchmark is worth running.
    benchmarks: dict[str, list[str]]
    # The paths of each area of the code that can lose or expose mail.
    critical_code: dict[str, list[str]]

    @property
    def targets(self) -> list[Target]:
        return [target for suite in self.suites for target in suite.targets]


def read_catalog(path: Path = LIST) -> Catalog:
    """Read the list. Raises ValueError, which names the suite whose entry is wrong."""
    document = tomllib.loads(path.read_text("utf-8"))
    suites = []
    for name, entry in document["suites"].items():
        try:
            suites.append(_read_suite(name, entry))
        except TypeError as error:
            raise ValueError(f"{path}: the suite {name} is invalid: {error}") from error
    catalog = Catalog(suites, document.get("benchmarks", {}), document.get("critical_code", {}))
    names = [each.name for each in catalog.targets]
    names += [each.name for each in suites if each.has_variants]
    for target in catalog.targets:
        if names.count(target.name) > 1:
            raise ValueError(f"{path}: the name {target.name} is used twice")
        if target.level not in LEVELS:
            raise ValueError(f"{path}: the level of {target.name} must be one of {LEVELS}")
    return catalog


def _read_suite(name: str, entry: dict[str, Any]) -> Suite:
    variants = entry.pop("variants", {name: {}})
    targets = [_read_target(each, entry | keys) for each, keys in variants.items()]
    return Suite(name, targets[0].level, entry.get("description", ""), targets)


def _read_target(name: str, keys: dict[str, Any]) -> Target:
    parameter = keys.pop("parameter", "")
    lines = [each.replace("{name}", name) for each in keys.pop("run", ())]
    lines = [each.replace("{parameter}", parameter).strip() for each in lines]
    return Target(name=name, run=lines, **keys)
