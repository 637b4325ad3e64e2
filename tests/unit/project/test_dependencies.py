"""Tests that pyproject.toml declares every package that the product imports.

`make test SUITE=extras` tests the installations themselves, including their indirect imports.
"""

import sys
import tomllib

import pytest
from packaging.requirements import Requirement

import tidy

pytestmark = pytest.mark.every_commit

PROJECT = tomllib.loads((tidy.ROOT / "pyproject.toml").read_text("utf-8"))["project"]
# These import names differ from the name of their distribution by more than an underscore.
DISTRIBUTIONS = {
    "dns": "dnspython",
    "google.protobuf": "protobuf",
    "google.rpc": "googleapis-common-protos",
    "grpc": "grpcio",
    "grpc_health": "grpcio-health-checking",
    "grpc_reflection": "grpcio-reflection",
    "grpc_status": "grpcio-status",
    "jwt": "pyjwt",
    "opentelemetry": "opentelemetry-api",
    "opentelemetry.exporter": "opentelemetry-exporter-otlp-proto-grpc",
    "opentelemetry.sdk": "opentelemetry-sdk",
    "re2": "google-re2",
}
# A module may import what the extras of its longest prefix declare, besides the base dependencies.
EXTRAS_BY_PREFIX = {
    "mailraft": [],
    "mailraft.accounts": ["cli"],
    "mailraft.client.metrics": ["router"],
    "mailraft.client.testing.fixtures": ["test"],  # Only pytest imports it.
    "mailraft.cluster": ["cli"],
    "mailraft.cluster.kit": ["test-kit"],
    "mailraft.cluster.loadtest.runner": ["load-test"],
    "mailraft.cluster.process.compose": ["cli", "router"],
    "mailraft.cluster.process.traces": ["cli", "tracing"],
    "mailraft.common.background": ["router"],  # Only its type annotations need the extra.
    "mailraft.common.background_metrics": ["router"],
    "mailraft.common.process_tasks": ["router"],
    "mailraft.common.progress": ["cli"],
    "mailraft.gateway": ["gateway"],
    "mailraft.gateway.auth.hook": ["gateway", "hook"],
    "mailraft.gateway.auth.ldap_worker": ["gateway", "ldap"],
    "mailraft.gateway.auth.oauth": ["gateway", "oauth"],
    "mailraft.gateway.auth.oauth_keys": ["gateway", "oauth"],
    "mailraft.gateway.jmap": ["gateway", "jmap"],
    "mailraft.gateway.learning.rspamd": ["gateway", "rspamd"],
    "mailraft.gateway.listeners.http": ["gateway", "jmap"],
    "mailraft.migrate": ["cli"],
    "mailraft.node": ["node"],
    "mailraft.objects": ["s3"],
    "mailraft.passwords": ["cli"],
    "mailraft.router.aio.collector": ["router"],
    "mailraft.router.server": ["router"],
    "mailraft.sieve": ["cli"],
    "mailraft.web": ["web"],
    "mailraft.web.core.openid": ["sso"],
    "mailraft.wire.open_telemetry": ["tracing"],
    "mailraft.wire.server": ["router"],
    "mailraft.wire.tracing": ["tracing"],
}
# Only a type checker imports _typeshed.
ALWAYS_AVAILABLE = {"mailraft", "_typeshed", *sys.stdlib_module_names}


def find_by_prefix(name, table):
    """Return the entry for the longest prefix of a dotted name, or None."""
    prefixes = [each for each in table if f"{name}.".startswith(f"{each}.")]
    return table[max(prefixes, key=len)] if prefixes else None


def list_declared(extras):
    """Return the distributions that the base package and some extras require directly."""
    texts = list(PROJECT["dependencies"])
    for extra in extras:
        texts += PROJECT["optional-dependencies"][extra]
    names = set()
    for requirement in map(Requirement, texts):
        if requirement.name == PROJECT["name"]:
            names |= list_declared(requirement.extras)
        else:
            names.add(requirement.name)
    return names


def find_undeclared_imports(module):
    """Yield a message for each import of a module that its extras do not declare."""
    extras = find_by_prefix(module.name, EXTRAS_BY_PREFIX)
    for line, name in module.imports:
        package = name.partition(".")[0]
        if package in ALWAYS_AVAILABLE:
            continue
        distribution = find_by_prefix(name, DISTRIBUTIONS) or package.replace("_", "-")
        if distribution not in list_declared(extras):
            yield f"{module.path}:{line}: {distribution} is not in mailraft[{','.join(extras)}]"


@pytest.mark.slow
def test_every_import_is_declared():
    """No module relies on a package that only another extra or another dependency installs."""
    modules = [each for each in tidy.modules() if each.name.startswith("mailraft.")]
    assert modules
    assert [problem for each in modules for problem in find_undeclared_imports(each)] == []


@pytest.mark.parametrize(
    ("name", "text", "problem"),
    [
        ("mailraft.wire.addresses", "import numpy", "numpy is not in mailraft[]"),
        ("mailraft.web.pages", "from yarl import URL", "yarl is not in mailraft[web]"),
        ("mailraft.node.cold", "def f():\n    import re2", "google-re2 is not in mailraft[node]"),
    ],
)
def test_an_undeclared_import_is_found(name, text, problem):
    """The check finds the package of another extra, an indirect dependency and a late import."""
    [message] = find_undeclared_imports(tidy.Module("module.py", name, text))
    assert message.endswith(problem)
