"""Tests that the source writes only the attributes in the table of reserved attributes."""

import ast
import re
from pathlib import Path

import pytest

from mailraft.wire import reserved_attributes
from mailraft.wire.reserved_attributes import ACCOUNT_KINDS, MAILBOX_KINDS, get_kind

pytestmark = pytest.mark.every_commit

ROOT = Path(__file__).parents[3]
PACKAGES = ("accounts", "cluster", "gateway", "migrate", "node", "web", "wire")
# These modules handle the attributes of queue entries, log records, spans and LDAP entries.
UNRELATED = re.compile(r"queue|outgoing/|maillog/|pending_moves|entry_traces|open_telemetry|ldap")
UPDATE = re.compile(r"\.update_(account|mailbox)$")


def is_declared(key):
    """Return whether a key has a row for accounts or for mailboxes."""
    return get_kind((*ACCOUNT_KINDS, *MAILBOX_KINDS), key) is not None


def iter_key_expressions(tree):
    """Yield the expressions that a module stores or defines as the keys of attributes."""
    for node in ast.walk(tree):
        match node:
            case ast.Subscript(ctx=ast.Store()) if ast.unparse(node.value).endswith("attributes"):
                yield node.slice
            case ast.keyword(arg="attributes") | ast.FunctionDef(name="to_attribute"):
                yield from iter_dictionary_keys(node)
            case (
                ast.Assign([ast.Name(name)])
                | ast.AnnAssign(ast.Name(name))
                | ast.AugAssign(ast.Name(name))
            ):
                if name == "attributes":
                    yield from iter_dictionary_keys(node)
                elif name.endswith(("ATTRIBUTE", "ATTRIBUTE_PREFIX")):
                    yield node.value


def iter_dictionary_keys(tree):
    """Yield the keys of all dictionary displays within a node."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Dict):
            yield from node.keys


def find_undeclared_keys(tree):
    """Return the undeclared keys of a module, which may be literals or its own constants."""
    constants = {}
    for node in tree.body:
        match node:
            case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
                constants[name] = node.value
    keys = []
    for each in iter_key_expressions(tree):
        value = constants.get(each.id) if isinstance(each, ast.Name) else each
        match value:
            case ast.Constant(str(key)) | ast.JoinedStr([ast.Constant(str(key)), *_]):
                keys.append(key)
    return [key for key in keys if not is_declared(key)]


def iter_implicit_updates(tree):
    """Yield the line of each update that leaves it to the node whether omitted keys are removed."""
    for node in ast.walk(tree):
        if not isinstance(node, ast.Call):
            continue
        names = {each.arg for each in node.keywords}
        is_implicit = "attributes" in names and "keep_reserved_attributes" not in names
        if is_implicit and any(
            UPDATE.search(ast.unparse(each)) for each in (node.func, *node.args)
        ):
            yield node.lineno


def test_the_source_writes_only_declared_keys():
    """An application would erase any other key."""
    for package in PACKAGES:
        for path in (ROOT / package).rglob("*.py"):
            source = path.read_text("utf-8")
            if "attribute" in source.lower() and not UNRELATED.search(str(path.relative_to(ROOT))):
                tree = ast.parse(source)
                assert find_undeclared_keys(tree) == [], path
                assert list(iter_implicit_updates(tree)) == [], path


def test_every_key_beside_the_table_has_a_row():
    """A constant alone does not reserve a key."""
    for name, value in vars(reserved_attributes).items():
        if name.isupper() and isinstance(value, str) and "VALUE" not in name:
            assert is_declared(value), name


@pytest.mark.parametrize(
    "source",
    [
        'NEW_ATTRIBUTE: Final = "mailraft.new"',
        'KEY = "mailraft.new"\naccount.attributes[KEY] = ""',
        'attributes |= {f"mailraft.new{number}": ""}',
        'client.create_account(name, attributes={**others, "mailraft.new": ""})',
    ],
)
def test_an_undeclared_key_is_found(source):
    """The check recognizes the ways in which the source writes a key."""
    assert find_undeclared_keys(ast.parse(source)) == ["mailraft.new"]
