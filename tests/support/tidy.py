"""Repository rules that ruff and import-linter cannot check.

Each check takes parsed modules or file texts and yields violations with a remedy, so that it can
also be tested on bad snippets.
"""

import ast
import re
import tomllib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

ROOT = Path(__file__).parents[2]

# The directory of each top-level package. tests, bench and tools are not part of the distribution.
PACKAGES = {
    "mailraft.v1": "proto/mailraft/v1",
    "mailraft.internal": "proto/mailraft/internal",
    "mailraft.wire": "wire",
    "mailraft.mime": "mime",
    "mailraft.node": "node",
    "mailraft.router": "router",
    "mailraft.client": "client",
    "mailraft.common": "common",
    "mailraft.objects": "objects",
    "mailraft.passwords": "passwords",
    "mailraft.sieve": "sieve",
    "mailraft.accounts": "accounts",
    "mailraft.migrate": "migrate",
    "mailraft.gateway": "gateway",
    "mailraft.web": "web",
    "mailraft.cluster": "cluster",
}
OUTSIDE = ("tests", "bench", "tools", "examples")

PURE = ("mailraft.node.consensus", "mailraft.node.mailstore")

# Modules that are run directly or imported only by users, and so need no importer in this tree.
ENTRY_POINTS = {
    "mailraft.cluster.cli": "the console script of pyproject.toml",
    "mailraft.cluster.cli.__main__": "the module that a local cluster runs in its processes",
    "mailraft.accounts.administration.released": "functions that 0.6.0 offered to applications",
    "mailraft.client.metrics": "optional client metrics for applications",
    "mailraft.client.testing.fixtures": "the pytest plugin for the tests of applications",
    "mailraft.cluster.kubernetes.__main__": "the module that the Jobs of the Helm chart run",
    "mailraft.cluster.setup.installer.command": "the main module of a bundle",
    "mailraft.cluster.setup.quorum": "the check that the installer runs before a node restarts",
}

# The classes of the blocking client mirror those of the asynchronous one.
_BLOCKING_CLIENT = ("mailraft.client.sync",)

_RANDOMNESS_ADVICE = "take IDs and randomness from the command, or inject a seeded Random"

# In rocksdict, these iterators end silently on corruption. Mark the line if the object is a dict.
BANNED_METHODS = ("items", "keys", "values")
PLAIN_DICT = "# tidy: a plain dict"
# The installer runs as root, before the other packages are installed.
_VERSION_INDEPENDENT = ("mailraft.common.tls_client", "mailraft.cluster.setup.installer")
ENGINE = ("mailraft.node.engine",)

_SLEEPS_FILE = "tests/data/sleeps.toml"
_VIRTUAL_TIME = ("in_virtual_time", "run_in_virtual_time")

# The patterns are split so that this file passes its own checks.
_UNFINISHED = re.compile(r"\b(?:" + "|".join(("FIX" + "ME", "TO" + "DO", "XX" + "X")) + r")\b")
_PACKAGE_HOSTS = ("py" + "pi.org", "python" + "hosted.org", "arti" + "factory", "dev" + "pi")
_OWN_MACHINE = re.compile(
    r"(?<![\w.:/])/(?:home|Users|root|work)/[\w.]"
    r"|--(?:(?:extra-)?index-url|find-links)|\bfile:///"
    r"|" + "|".join(re.escape(host) for host in _PACKAGE_HOSTS)
)
TEXT_SUFFIXES = frozenset(
    {"", ".cfg", ".ini", ".json", ".lock", ".md", ".proto", ".py", ".pyi", ".sh", ".toml", ".txt"}
    | {".yaml", ".yml"}
)


@dataclass(frozen=True)
class Module:
    """A handwritten Python file: its path relative to the root, its import name and its text."""

    path: str
    name: str
    text: str

    @cached_property
    def tree(self) -> ast.Module:
        """The module's abstract syntax tree."""
        return ast.parse(self.text, self.path)

    @property
    def is_package(self) -> bool:
        """Whether the module is a package's __init__.py."""
        return self.path.endswith("__init__.py")

    @cached_property
    def imports(self) -> list[tuple[int, str]]:
        """The line number and full name of each import; `from a import b` is listed as a.b."""
        found = []
        for node in ast.walk(self.tree):
            if isinstance(node, ast.Import):
                found += [(node.lineno, alias.name) for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                base = self._base(node)
                found += [(node.lineno, f"{base}.{alias.name}") for alias in node.names]
        return found

    def _base(self, node: ast.ImportFrom) -> str:
        if not node.level:
            return node.module or ""
        parts = self.name.split(".")
        up = node.level - 1 if self.is_package else node.level
        return ".".join([*parts[: len(parts) - up], *([node.module] if node.module else [])])


def modules() -> list[Module]:
    """Return every handwritten Python module in the repository."""
    found = []
    locations = [*PACKAGES.items(), *((directory, directory) for directory in OUTSIDE)]
    for name, directory in locations:
        for path in sorted((ROOT / directory).rglob("*.py")):
            if not re.search(r"_pb2(_grpc)?\.py$", path.name):
                parts = path.relative_to(ROOT / directory).with_suffix("").parts
                if parts[-1] == "__init__":
                    parts = parts[:-1]
                text = path.read_text("utf-8")
                found.append(
                    Module(path.relative_to(ROOT).as_posix(), ".".join((name, *parts)), text)
                )
    return found


def text_files() -> dict[str, str]:
    """Map the path of every text file to its content, except for generated files."""
    generated = {".git", ".venv", "build", "dist", ".mailraft", ".hypothesis", "__pycache__"}
    generated.add("node_modules")
    found = {}
    for path in sorted(ROOT.rglob("*")):
        parts = path.relative_to(ROOT).parts
        if any(part in generated or part.endswith(("_cache", ".egg-info")) for part in parts):
            continue
        if path.suffix in TEXT_SUFFIXES and "_pb2" not in path.name and path.is_file():
            found["/".join(parts)] = path.read_text("utf-8", errors="replace")
    return found


def find_unseeded_randomness(all_modules: Iterable[Module]) -> Iterator[str]:
    """Report randomness in the deterministic packages that is not from a seeded random.Random."""
    for module in all_modules:
        if not _is_within(module.name, PURE):
            continue
        for line, name in module.imports:
            if _is_within(name, ("random",)) and name != "random.Random":
                yield f"{module.path}:{line}: import of {name}: {_RANDOMNESS_ADVICE}"
        calls = [node for node in ast.walk(module.tree) if isinstance(node, ast.Call)]
        for call in calls:
            name = call.func.id if isinstance(call.func, ast.Name) else ""
            if name.endswith("Random") and not (call.args or call.keywords):
                yield f"{module.path}:{call.lineno}: Random() without a seed: {_RANDOMNESS_ADVICE}"


def find_banned_methods(all_modules: Iterable[Module]) -> Iterator[str]:
    """Report calls in the engine to RocksDB's items(), keys() and values()."""
    for module in all_modules:
        if not _is_within(module.name, ENGINE):
            continue
        lines = module.text.splitlines()
        for node in ast.walk(module.tree):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
                line = node.func.end_lineno or node.lineno
                if node.func.attr in BANNED_METHODS and PLAIN_DICT not in lines[line - 1]:
                    yield (
                        f"{module.path}:{line}: .{node.func.attr}() ends silently on corruption: "
                        f"use iter() and check status() (or end the line with `{PLAIN_DICT}`)"
                    )


def find_version_dependent_calls(all_modules: Iterable[Module]) -> Iterator[str]:
    """Report calls in the product whose result depends on the version of Python."""
    for module in all_modules:
        if _is_within(module.name, (*OUTSIDE, *_VERSION_INDEPENDENT)):
            continue
        for node in ast.walk(module.tree):
            match node:
                case ast.Call(ast.Attribute(owner, "exists" | "is_dir" | "is_file"), [], []):
                    # The methods of os.DirEntry raise their errors in every version.
                    if ast.unparse(owner) != "entry":
                        yield f"{module.path}:{node.lineno}: this hides errors: use file_status"
                case ast.Call(ast.Attribute(_, "create_default_context"), []):
                    yield f"{module.path}:{node.lineno}: use create_client_context"


def count_sleeps(module: Module) -> int:
    """Count the calls that sleep, except `sleep(0)` and those in functions with virtual time."""
    count = 0
    for definition in module.tree.body:
        nodes = list(ast.walk(definition))
        if any(isinstance(node, ast.Name) and node.id in _VIRTUAL_TIME for node in nodes):
            continue
        for node in nodes:
            match node:
                case ast.Call(_, [ast.Constant(0), *_]):
                    pass
                case ast.Call(ast.Attribute(ast.Name(), "sleep") | ast.Name("sleep")):
                    count += 1
    return count


def find_new_sleeps(all_modules: Iterable[Module]) -> Iterator[str]:
    """Report unit tests whose number of sleeps differs from the recorded one, which only falls."""
    recorded = tomllib.loads((ROOT / _SLEEPS_FILE).read_text("utf-8"))
    for module in all_modules:
        if not _is_within(module.name, ("tests.unit",)):
            continue
        count = count_sleeps(module)
        allowed = recorded.get(module.path, 0)
        if count > allowed:
            yield (
                f"{module.path}: a new sleep depends on the speed of the machine: use run_tasks, "
                "clock.advance, settle, wait_until or in_virtual_time"
            )
        elif count < allowed:
            yield f"{_SLEEPS_FILE}: lower the number for {module.path} to {count}"


def find_unused_modules(all_modules: Iterable[Module]) -> Iterator[str]:
    """Report product modules that no other module imports. Imports from tests do not count."""
    all_modules = list(all_modules)
    imported = {
        name
        for module in all_modules
        if not _is_within(module.name, ("tests",))
        for _, full in module.imports
        # `from a.b import c` may name the module a.b or the module a.b.c.
        for name in (full, full.rpartition(".")[0])
        if name != module.name
    }
    # The CLI lists its command modules as strings and imports them lazily.
    imported |= {
        node.value
        for module in all_modules
        if module.name == "mailraft.cluster.cli"
        for node in ast.walk(module.tree)
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    }
    for module in all_modules:
        is_product_module = _find_package(module.name) is not None and not module.is_package
        if is_product_module and module.name not in imported and module.name not in ENTRY_POINTS:
            yield (
                f"{module.path}: {module.name} is never imported: use it, remove it, or list it "
                "in tidy.ENTRY_POINTS"
            )


def find_ambiguous_classes(all_modules: Iterable[Module]) -> Iterator[str]:
    """Report public class names that the product defines in more than one module."""
    definitions: dict[str, list[str]] = {}
    for module in all_modules:
        if _find_package(module.name) is None or _is_within(module.name, _BLOCKING_CLIENT):
            continue
        for node in module.tree.body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                definitions.setdefault(node.name, []).append(module.name)
    for name, found in sorted(definitions.items()):
        if len(found) > 1:
            yield f"the class {name} is defined in {' and '.join(found)}: rename one of them"


def find_unlisted_packages(all_modules: Iterable[Module], listed: Iterable[str]) -> Iterator[str]:
    """Report differences between the package list in pyproject.toml and the source tree."""
    directories = {
        module.name if module.is_package else module.name.rpartition(".")[0]
        for module in all_modules
        if _find_package(module.name) is not None
    }
    for name in sorted(directories - set(listed)):
        yield f"pyproject.toml: add {name!r} to packages, or the wheel will omit it"
    for name in sorted(set(listed) - directories):
        yield f"pyproject.toml: {name!r} is listed but has no modules: remove it from packages"


def find_unfinished_markers(files: dict[str, str]) -> Iterator[str]:
    """Report markers of unfinished work."""
    for path, line, found in _search(files, _UNFINISHED):
        yield f"{path}:{line}: {found}: finish the work, or document the limitation in docs/"


def find_local_references(files: dict[str, str]) -> Iterator[str]:
    """Report references to a developer's own machine or to a package index host."""
    for path, line, found in _search(files, _OWN_MACHINE):
        yield f"{path}:{line}: {found!r}: use a relative path, and do not name a package host"


def _search(files: dict[str, str], pattern: re.Pattern[str]) -> Iterator[tuple[str, int, str]]:
    for path, text in files.items():
        for match in pattern.finditer(text):
            yield path, text.count("\n", 0, match.start()) + 1, match[0]


def _is_within(name: str, tops: Iterable[str]) -> bool:
    return any(name == top or name.startswith(f"{top}.") for top in tops)


def _find_package(name: str) -> str | None:
    return next((package for package in PACKAGES if _is_within(name, (package,))), None)
