"""Gives the same inputs to the commands, the imports, the pages and the API, and compares them."""

import asyncio
import json
import threading
from collections import Counter

import pytest
import pytest_asyncio
from typer.testing import CliRunner

from mailraft.accounts.expiry import list_expiry
from mailraft.accounts.renaming.account import rename_account
from mailraft.client import errors
from mailraft.client.aio.base import ClientBase
from mailraft.cluster.cli import app
from mailraft.cluster.ops.certs import authority as certificates
from mailraft.wire.server.access import Role
from web_site import PASSWORD, hash_password, run_web_site

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]
ROOT = "root@example.org"
WAYS = ("command", "import", "page", "api")
ACCEPTED = ("accepted",) * 4
WARNED = ("warned",) * 4
REFUSED = ("refused",) * 4
# Released scripts may rely on these values, so an operator only gets a warning.
TOLERATED = ("warned", "warned", "refused", "refused")


class Interfaces:
    """The four ways to administer one site. A change is accepted, warned of or refused."""

    def __init__(self, site, admin, token):
        self.site = site
        self.store = site.store
        self.admin = admin
        self.token = token

    async def invoke(self, *words, stdin=PASSWORD):
        """Run a command, and return its result."""
        options = ("--server", self.site.node_address, "--certs", str(self.site.certs))
        result = await asyncio.to_thread(CliRunner().invoke, app, [*words, *options], input=stdin)
        assert isinstance(result.exception, SystemExit | None), result.exception
        return result

    async def run(self, *words, stdin=PASSWORD):
        """Run a command, and return its outcome."""
        result = await self.invoke(*words, stdin=stdin)
        return classify(result.exit_code, result.stderr)

    def write(self, text, name="input"):
        """Write a file, and return its path."""
        path = self.site.certs.parent / name
        path.write_text(text, "utf-8")
        return str(path)

    async def submit(self, path, /, **fields):
        """Submit a form, and return its outcome."""
        reply = await self.admin.post(path, **fields)
        assert reply.status in (303, 422), reply.text
        page = (await self.admin.get(reply.location)).text if reply.location else ""
        return classify(reply.status == 422, "no longer reach" in page)

    async def post(self, path, /, **body):
        """Create a resource, and return the outcome."""
        reply = await self.token.send("POST", f"/api/v1{path}", json=body)
        assert reply.status < 500, reply.text
        return classify(reply.status != 201, reply.json().get("warnings"))

    async def create_account(self, way, name):
        """Create an account in one way."""
        if way == "command":
            return await self.run("account", "create", name)
        if way == "import":
            file = self.write(f"{name}:{hash_password(PASSWORD)}\n")
            return await self.run("account", "import", file, "--create")
        if way == "page":
            return await self.submit("/admin/accounts/new", id=name, is_external="on")
        return await self.post("/accounts", id=name)

    async def create_alias(self, way, name, target):
        """Create an alias in one way."""
        if way == "command":
            return await self.run("alias", "set", name, target)
        if way == "import":
            return await self.run(
                "alias", "import", self.write(f"\ufeff# 1\r\ufeff{name} {target}\r")
            )
        if way == "page":
            return await self.submit("/admin/aliases/new", name=name, targets=target)
        return await self.post("/aliases", name=name, targets=[target])


def classify(is_refused, warnings):
    """Return the name of an outcome."""
    if is_refused:
        return "refused"
    return "warned" if warnings else "accepted"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def interfaces(tmp_path_factory):
    """Run a site with an admin, a token and a certificate for the commands."""
    async with run_web_site(tmp_path_factory.mktemp("web")) as site:
        certificates.ensure(site.certs, [("client", Role.SERVICE)])
        await site.node.name_pointers.run_round()
        for way in WAYS:
            await site.store.create_account(f"{way}.bare")
            await site.store.set_alias(f"{way}.alias@example.org", [ROOT])
            await site.store.create_account(f"{way}.old@example.org")
            await rename_account(site.store, f"{way}.old@example.org", f"{way}.new@example.org")
        yield Interfaces(site, await site.log_in_admin(ROOT), await site.use_token())


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        ("{}@example.org", ACCEPTED),
        ("{}.bare@example.org", WARNED),
        ("{}.old@example.org", WARNED),
        ("{}@@example.org", TOLERATED),
        ("{}@example.org,dan@example.org", TOLERATED),
        ("tenant/{}", TOLERATED),
        ("{}.alias@example.org", REFUSED),
        ("$group:{}", REFUSED),
    ],
)
async def test_accounts_follow_the_same_rules(interfaces, template, expected):
    """No way silently accepts what another one refuses, and only a refusal stores nothing."""
    names = {way: template.format(way) for way in WAYS}
    outcomes = [await interfaces.create_account(way, names[way]) for way in WAYS]
    assert tuple(outcomes) == expected
    stored = {each.account_id async for each in interfaces.store.list_accounts()}
    assert [names[way] in stored for way in WAYS] == [each != "refused" for each in expected]


@pytest.mark.parametrize(
    ("name", "target", "expected", "stored_name"),
    [
        ("list@example.org", ROOT, ACCEPTED, "list@example.org"),
        (
            "list@example.org",
            f"Root <{ROOT}>",
            ACCEPTED,
            "list@example.org",
        ),
        ("*@example.org", ROOT, (*WARNED[:2], *ACCEPTED[2:]), "@example.org"),
        ("a%b@example.org", ROOT, TOLERATED, "a%b@example.org"),
        ("list@example.org", "nobody@example.org", REFUSED, ""),
        ("$web", ROOT, REFUSED, ""),
    ],
)
async def test_aliases_follow_the_same_rules(interfaces, name, target, expected, stored_name):
    """All ways that accept an alias store the same name and targets."""
    for way, outcome in zip(WAYS, expected, strict=True):
        assert await interfaces.create_alias(way, name, target) == outcome, way
        if outcome != "refused":
            assert (await interfaces.store.get_alias(stored_name)).targets == [ROOT]
            await interfaces.store.delete_alias(stored_name)


@pytest.mark.parametrize(("age_s", "outcome"), [(86_400, "accepted"), (60, "refused")])
async def test_a_new_account_gets_its_mailboxes_and_ages(interfaces, age_s, outcome):
    """An invalid age leaves no account behind."""
    names = [f"aged{age_s}.{each}@example.org" for each in range(3)]
    outcomes = {
        await interfaces.run("account", "create", names[0], f"--trash-expunge-after={age_s}s"),
        await interfaces.post("/accounts", id=names[1], trash_expunge_after_seconds=age_s),
        await interfaces.submit("/admin/teams/new", id=names[2], trash_expunge_after=age_s * 1000),
    }
    assert outcomes == {outcome}
    defaults = dict.fromkeys(["INBOX", "Sent", "Drafts", "Junk", "Archive"])
    for name in names:
        if outcome == "refused":
            with pytest.raises(errors.AccountNotFoundError):
                await interfaces.store.get_account(name)
        else:
            ages = {each.path: each.own_ms for each in await list_expiry(interfaces.store, name)}
            assert ages == defaults | {"Trash": age_s * 1000}


async def test_a_team_has_no_hidden_password(interfaces):
    """An import sets none. One that an operator sets is shown, and can be revoked on the page."""
    team = "team@example.org"
    assert await interfaces.run("share", "create", team) == "accepted"
    assert await interfaces.create_account("import", team) == "warned"
    assert not await interfaces.store.list_passwords(team)
    assert await interfaces.run("share", "list", team) == "accepted"
    assert await interfaces.run("account", "password", team, "--password-stdin") == "warned"
    assert await interfaces.run("share", "list", team) == "warned"
    page = (await interfaces.admin.get(f"/admin/accounts/edit?name={team}")).text
    assert "Main password" in page
    assert "Nobody can read" not in page
    assert await interfaces.submit(f"/admin/accounts/revoke?name={team}") == "accepted"
    assert not await interfaces.store.list_passwords(team)


async def test_a_repeated_import_does_not_undo_a_rename(interfaces):
    """The renamed user's line would give a new account that user's password and address."""
    assert await interfaces.create_account("import", "maiden@example.org") == "accepted"
    await rename_account(interfaces.store, "maiden@example.org", "married@example.org")
    assert await interfaces.create_account("import", "maiden@example.org") == "refused"


async def test_a_warning_does_not_spoil_an_error_in_json(interfaces):
    """A script that creates an account twice can still parse the reason."""
    command = ("account", "create", "tenant:1", "-o", "json")
    assert await interfaces.run(*command) == "warned"
    repeated = await interfaces.invoke(*command)
    assert json.loads(repeated.stderr)["error"]["reason"] == "ACCOUNT_EXISTS"


@pytest.mark.timeout(400)
async def test_a_change_reads_no_more_in_a_larger_cluster(interfaces, monkeypatch):
    """No command lists the accounts or the aliases, or reads them one by one."""
    calls = Counter()
    send = ClientBase._send

    async def count(self, request, *arguments, **options):
        # The web server polls the store in the main thread.
        if threading.current_thread() is not threading.main_thread():
            calls[type(request).__name__.removesuffix("Request")] += 1
        return await send(self, request, *arguments, **options)

    monkeypatch.setattr(ClientBase, "_send", count)
    costs = []
    for user, size in (("small", 0), ("large", 50)):
        for number in range(size):
            await interfaces.store.create_account(f"{user}{number}@example.org")
            await interfaces.store.set_alias(f"{user}.{number}@example.org", ["a@example.net"])
        costs.append([])
        for command in list_changes(interfaces, user):
            calls.clear()
            result = await interfaces.invoke(*command.split())
            assert result.exit_code == 0, (command, result.stderr)
            assert not calls.keys() & {"ListAccounts", "ListAliases"}, command
            costs[-1].append(calls["GetAccount"] + calls["GetAlias"] + calls["SearchNames"])
    assert sum(costs[0]) > len(costs[0])
    # A search needs one more call to skip the names that only begin with the same letters.
    assert max(large - small for small, large in zip(*costs, strict=True)) <= 2


def list_changes(interfaces, user):
    """Return the commands that change one account, alias, share or group."""
    name = f"{user}@example.org"
    users = interfaces.write(f"a.{name}:{hash_password(PASSWORD)}\n", "users")
    aliases = interfaces.write(f"b.{name} {name}\n", "aliases")
    message = interfaces.write("Subject: hello\n\ntext\n", "message.eml")
    return [
        f"account create {name}",
        f"account update {name} --max-bytes 1G",
        f"account password {name} --password-stdin",
        f"account enable {name}",
        f"account import {users} --create",
        f"alias import {aliases}",
        f"alias set c.{name} {name}",
        f"alias delete c.{name}",
        f"mail import d.{name} {message} --create",
        f"mail deliver {message} --to e.{name} --create",
        f"mailbox set-expiry {name} INBOX 30d",
        f"share create f.{name} --member {name}",
        f"share grant {name} a.{name}",
        f"share revoke {name} a.{name}",
        f"group create {name}",
        f"group add {name} {name}",
        f"group remove {name} {name}",
        f"group delete {name} --yes",
        f"account rename {name} g.{name} --yes",
        f"account create {name}",
        f"account delete g.{name} --yes",
    ]
