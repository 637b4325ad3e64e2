"""The commands and the web process change accounts and aliases only through their rules."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PACKAGE = "mailraft.accounts.administration"
# These are the client's methods, and the functions of mailraft.accounts that check no authority.
WRITES = {
    *("create_account", "update_account", "delete_account", "disable_account", "enable_account"),
    *("set_alias", "delete_alias", "store_entry", "replace_targets", "set_expiry"),
    *("set_password", "delete_password", "set_rights", "AccessList", "admit_members"),
    *("create_group", "delete_group", "add_members", "remove_members"),
}
# The account that holds the records of the web process has no address and no login.
EXEMPT = {"web/records/store.py": ["self.client.create_account"]}


def find_direct_writes(source):
    """Return the uses of a writing function that does not come from the administration package."""
    if not any(each in source for each in WRITES):
        return []
    nodes = list(ast.walk(ast.parse(source)))
    permitted = set()
    found = []
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.module.startswith(PACKAGE):
            permitted.update(each.asname or each.name for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            found += [each.name for each in node.names if each.name in WRITES]
    uses = [each for each in nodes if isinstance(each, ast.Attribute) and each.attr in WRITES]
    return found + [ast.unparse(each) for each in uses if ast.unparse(each.value) not in permitted]


def test_commands_and_pages_do_not_write_directly():
    """A direct write would bypass the rules that the other interfaces apply."""
    paths = [path for each in ("cluster/cli", "web") for path in (ROOT / each).rglob("*.py")]
    found = {str(e.relative_to(ROOT)): find_direct_writes(e.read_text("utf-8")) for e in paths}
    assert {path: writes for path, writes in found.items() if writes} == EXEMPT


@pytest.mark.parametrize(
    "source",
    [
        "retry(session.client.set_alias, name)",
        "from mailraft.accounts.aliases.table import set_alias as save",
        "from mailraft.accounts.logins import passwords\npasswords.set_password()",
    ],
)
def test_a_direct_write_is_found(source):
    """The check covers the client, and lower modules that have the same names."""
    assert len(find_direct_writes(source)) == 1
