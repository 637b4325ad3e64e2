"""Tests that every cache in the source either counts towards the memory budget or stays small."""

import ast
import re
from collections.abc import Iterable, Iterator

import pytest

import tidy
from tidy import Module

pytestmark = pytest.mark.every_commit

# These function caches have keys of a variable size, which a caller often chooses. Each group
# states what bounds the memory.
BOUNDED_KEYS = {
    # The caller of the cache checks the length.
    "gateway/mailboxes/flags.py _format_short_list",
    "mime/charsets.py _look_up_codec",
    "mime/collation.py _canonicalize",
    "mime/imap/structure.py _format_short_text",
    "mime/parts.py _parse_text_type",
    "node/mailstore/rights/grants.py compute_grantee_id",
    "node/services/mime/derive.py _serialize_addresses_cached",
    "node/services/validate.py _normalize_keyword",
    "wire/name_search.py _encode_short_domain",
    "wire/slots.py _cached_slot",
    # The function raises an error for a long key, and errors are not cached.
    "client/incarnations.py get_incarnation",
    "client/session.py _decode_state",
    "node/mailstore/accounts/account_change.py account_key_prefix",
    "node/mailstore/rules.py _normalize_keyword",
    "node/services/read_levels.py _parse_min_state",
    "wire/tokens.py decode_incarnation",
    # The keys come from the code, the cluster or its certificates.
    "client/aio/base.py _make_compression",
    "client/session.py _is_end",
    "mime/raw_fields.py _compile_field_start",
    "node/mailstore/splits/ownership.py _parse_slots",
    "node/services/read_levels.py _get_served_template",
    "node/services/write_levels.py _get_served_template",
    "node/services/write_levels.py _get_simple_level",
    "node/services/writing/mutations.py _prefix_with_length",
    "router/core/destinations.py _find_options_field",
    "sieve/match_types.py get_comparison",
    "wire/method_policies.py load_methods",
    "wire/method_policies.py load_services",
    "wire/principals.py find_options_field",
    "wire/server/access.py _parse_principal",
    "wire/server/admission.py _encode_refusal",
    "wire/server/call_stats.py _format_level",
    # The cache has two entries.
    "migrate/sources/mbox.py _parse_separator_time",
    # The process that uses the cache resizes and registers it.
    "mime/imap/envelope.py _format_short_field",
    "sieve/posix_regex.py _get_cache_entry",
}
# These hold a channel for each peer, the complete table of domains, the connections that the relay
# allows, and one report.
UNREGISTERED_CLASSES = {"ChannelCache", "DomainCache", "SessionCache", "StatusReportCache"}
# This is part of the load test's model of an account, from which nothing can be evicted.
UNREGISTERED_CLASSES.add("SynchronizedCache")
FUNCTION_CACHE_ENTRIES_MAX = 8_192
_FIXED_SIZE_TYPE = re.compile(r"int|bool|float|Descriptor|type\[\w+\]|[\w.]+\.ValueType")
_CACHETOOLS_CLASS = re.compile(r"(cachetools\.)?(LRU|LFU|TTL|TLRU|FIFO|RR)Cache(\[.*\])?")
_FUNCTION_CACHE = re.compile(r"(functools\.)?(lru_cache(\((maxsize=)?(?P<size>\w+)\))?|cache)")


def list_function_caches(module: Module) -> Iterator[tuple[str, str, ast.FunctionDef | None]]:
    """Yield the name, the declared size and the definition of each module-level cached function."""
    for node in module.tree.body:
        if isinstance(node, ast.FunctionDef):
            for decorator in node.decorator_list:
                if match := _FUNCTION_CACHE.fullmatch(ast.unparse(decorator)):
                    yield node.name, match["size"] or "", node
        elif isinstance(node, ast.Assign) and isinstance(node.value, ast.Call):
            match = _FUNCTION_CACHE.fullmatch(ast.unparse(node.value.func))
            if match:
                yield ast.unparse(node.targets[0]), match["size"] or "", None


def has_fixed_size_keys(function: ast.FunctionDef | None) -> bool:
    """Return whether all parameters of a function are numbers or types."""
    if function is None:
        return False
    parameters = (each for each in ast.walk(function.args) if isinstance(each, ast.arg))
    return all(_FIXED_SIZE_TYPE.fullmatch(ast.unparse(each.annotation)) for each in parameters)


def find_unregistered_caches(modules: Iterable[Module]) -> Iterator[str]:
    """Yield a complaint for each cache that can grow outside the memory budget."""
    for module in modules:
        nodes = list(ast.walk(module.tree))
        called = [ast.unparse(each.func) for each in nodes if isinstance(each, ast.Call)]
        registrations = called.count("process_budget.register")
        if sum(bool(_CACHETOOLS_CLASS.fullmatch(each)) for each in called) > registrations:
            yield f"{module.path}: use wire/caches.py, or register each cache with process_budget"
        is_budgeted = registrations or any(each.startswith("Budgeted") for each in called)
        for name in (each.name for each in nodes if isinstance(each, ast.ClassDef)):
            if name.endswith("Cache") and not is_budgeted and name not in UNREGISTERED_CLASSES:
                yield f"{module.path}: {name} does not register with process_budget"
        for name, size, function in list_function_caches(module):
            if size == "None" or (size.isdecimal() and int(size) > FUNCTION_CACHE_ENTRIES_MAX):
                yield f"{module.path}: {name} has too many entries to stay outside the budget"
            if not has_fixed_size_keys(function) and f"{module.path} {name}" not in BOUNDED_KEYS:
                yield f"{module.path}: bound the keys of {name}, and list it in BOUNDED_KEYS"


@pytest.mark.slow
def test_no_cache_grows_outside_the_budget() -> None:
    """No module of the product has a cache that is neither registered nor known to stay small."""
    skipped = (*(f"{each}/" for each in tidy.OUTSIDE), "client/sync/")
    candidates = (each for each in tidy.modules() if "cache" in each.text.lower())
    complaints = list(
        find_unregistered_caches(each for each in candidates if not each.path.startswith(skipped))
    )
    assert not complaints, "\n" + "\n".join(complaints)


@pytest.mark.parametrize(
    ("source", "complaint"),
    [
        ("names = LRUCache[str, int](10)", "use wire/caches.py"),
        ("class NameCache: ...", "does not register"),
        ("@functools.lru_cache(maxsize=100_000)\ndef f(a: int): ...", "too many entries"),
        ("@cache\ndef f(a: str): ...", "bound the keys"),
        ("g = functools.lru_cache(maxsize=16)(f)", "bound the keys"),
    ],
)
def test_an_unregistered_cache_is_found(source: str, complaint: str) -> None:
    """Each way of writing a cache is recognized."""
    (found,) = find_unregistered_caches([Module("node/new.py", "mailraft.node.new", source)])
    assert complaint in found
