"""Installs each combination of extras that the manual names into an empty environment, and uses it.

The environment of the other tests has every extra, so it hides an undeclared dependency.
"""

import asyncio
import base64
import json
import os
import re
import shutil
import tomllib
from contextlib import asynccontextmanager

import aiohttp
import pytest
import pytest_asyncio
from tests.system.extras.environments import ROOT, InstalledEnvironment
from tests.system.load_test.installation import build_wheel

from local_up import log_in
from lock_entries import can_install_bonsai
from login_hook import HOOK_PASSWORD, SHARED_SECRET, run_hook
from mailraft.cluster.cli import COMMANDS
from mailraft.cluster.local import ports
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.certs import web_key
from s3_providers import run_s3_server
from seaweedfs import BUCKET
from version_ranges import DEVELOPMENT_EXTRAS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.asyncio(loop_scope="module")]

PASSWORD = "a long password of the test"  # noqa: S105
MESSAGE = "Subject: Lunch\r\n\r\nAt noon?\r\n"
NEWEST_PYTHON = "python3.15"
DOMAINS = 'domains = ["example.org"]'
CLIENT_PROGRAM = """
import os, sys
from mailraft.client import Client

mail = Client(os.environ["MAILRAFT_SERVER"], certs=os.environ["MAILRAFT_CERTS"], deadline_s=60)
mail.create_account(sys.argv[1])
receipt = mail.deliver(b"Subject: Lunch\\r\\n\\r\\nAt noon?\\r\\n", to=[sys.argv[1]])
print(mail.fetch_body(sys.argv[1], receipt.recipients[0].message_id).decode())
mail.close()
"""
# Only pytest imports the plugin of the test kit.
CLIENT_MODULES = ("client", "!client.testing.fixtures")
# The manual says that these groups of commands need the extra `node`.
COMMANDS_OF_NODES = {"unsafe"}
# Each of these modules of the gateway needs a further extra.
OPTIONAL_GATEWAY_MODULES = {
    "hook": ["gateway.auth.hook"],
    "jmap": ["gateway.jmap", "gateway.listeners.http"],
    "ldap": ["gateway.auth.ldap_worker"],
    "oauth": ["gateway.auth.oauth", "gateway.auth.oauth_keys", "gateway.outgoing.access_tokens"],
    "rspamd": ["gateway.learning.rspamd"],
}


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    """Return the path of the wheel that all tests install."""
    return build_wheel(tmp_path_factory.mktemp("wheel"))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    """Yield a cluster of this tree, which the installed programs call."""
    options = LocalOptions(nodes=1, shards=1, grpc=True)
    async with LocalCluster(tmp_path_factory.mktemp("cluster"), options) as cluster:
        await cluster.wait_ready()
        async with cluster.client(deadline_s=60) as client:
            await client.provision_account("alice", password=PASSWORD)
        yield cluster


@pytest.fixture
def install(wheel, cluster, tmp_path):
    """Return a function that installs the wheel with some extras."""

    def install_extras(extras, **options):
        variables = {
            "MAILRAFT_SERVER": cluster.router_address,
            "MAILRAFT_CERTS": str(cluster.certs_folder),
        }
        environment = InstalledEnvironment(tmp_path, variables)
        environment.install(wheel, extras, **options)
        return environment

    return install_extras


@asynccontextmanager
async def serve(environment, cluster, process, address_setting, settings=""):
    """Run a process that belongs to the cluster, and yield the address of one of its listeners."""
    [port] = ports.choose(1)
    address = f"{ports.LOOPBACK}:{port}"
    (environment.directory / "settings.toml").write_text(
        f'{address_setting} = "{address}"\ncerts_folder = "{cluster.certs_folder}"\n'
        f"stop_grace_s = 0\n{settings}\n"
    )
    async with environment.serve(f"{process} --config settings.toml", address):
        yield address


async def list_mailboxes(address, user="alice", password=PASSWORD):
    """Log in over IMAP, and return the response to LIST."""

    def send_list():
        with log_in(address, user, password) as imap:
            return b"\n".join(imap.list()[1]).decode()

    return await asyncio.to_thread(send_list)


async def fetch(url, headers=None):
    """Return the body of a successful response."""
    async with aiohttp.ClientSession() as session, session.get(url, headers=headers) as response:
        assert response.status == 200
        return await response.text()


async def test_every_extra_is_installed():
    """A new extra needs a test in this file."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    text = (ROOT / "tests/system/extras/test_extras.py").read_text("utf-8")
    combinations = re.findall(r'install\("([\w,-]+)"\)', text)
    installed = {extra for each in combinations for extra in each.split(",")}
    assert installed == project["optional-dependencies"].keys() - set(DEVELOPMENT_EXTRAS)


async def test_base_package(install):
    """Without extras, the client stores and reads mail, and the .proto files can be written."""
    environment = install("")
    await environment.import_modules("v1", *CLIENT_MODULES, "!client.metrics", "wire.tracing")
    assert "At noon?" in await environment.run("python", "-c", CLIENT_PROGRAM, "jo@bücher.example")
    await environment.run_command("protos api")
    assert (environment.directory / "api/mailraft/v1/account.proto").is_file()
    assert "'mailraft[cli]'" in await environment.run_command("cluster status", status=2)


async def test_newest_python(install, cluster):
    """Everything but a storage node runs on the Python for which rocksdict has no wheel."""
    if not (python := shutil.which(NEWEST_PYTHON)):
        pytest.skip(f"{NEWEST_PYTHON} is not installed")
    environment = install("web,jmap,sso,s3", python=python)
    await environment.import_modules(*CLIENT_MODULES, "router", "accounts", "migrate", "web")
    assert "At noon?" in await environment.run("python", "-c", CLIENT_PROGRAM, "new@example.org")
    await environment.run_command("cluster status")
    await log_in_at_gateway(environment, cluster)


async def test_cli(install):
    """A workstation lists the commands, and administers a cluster."""
    environment = install("cli")
    await environment.import_modules(*CLIENT_MODULES, "accounts", "migrate", "cluster.doctor")
    assert "Manage mail" in await environment.run_command("--help")
    modules = {module for name, (module, _, _) in COMMANDS.items() if name not in COMMANDS_OF_NODES}
    await environment.run("python", "-c", f"import {', '.join(modules)}")
    await environment.run_command("cluster status")
    await environment.run_command("account create ben --password-stdin", stdin=PASSWORD)
    await environment.run_command("mail deliver --to ben", stdin=MESSAGE)
    assert "Lunch" in await environment.run_command("mail list ben")
    await environment.run_command("backup create --store backup")
    refusal = await environment.run_command("backup verify --store backup", status=2)
    assert "'mailraft[cli,node]'" in refusal
    await environment.run_command("certs init --dir certs --nodes 1")


async def test_cli_with_s3(install, tmp_path, monkeypatch):
    """A workstation writes a backup to a bucket."""
    environment = install("cli,s3")
    await environment.import_modules("objects")
    with run_s3_server(tmp_path / "bucket", monkeypatch):
        environment.variables |= {
            name: value for name, value in os.environ.items() if name.startswith("AWS_")
        }
        await environment.run_command("backup create-key --key-file key")
        await environment.run_command(f"backup create --store s3://{BUCKET}/mail --key-file key")


async def deliver_to_local_cluster(environment, *, has_pages):
    """Run `mailraft up`, deliver a message to it, and use its gateway and any web process."""
    environment.variables.pop("MAILRAFT_SERVER")
    environment.variables.pop("MAILRAFT_CERTS")
    listeners = ("", "imap-", "lmtp-", "sieve-", "pop3-", "jmap-", "web-")
    free_ports = " ".join(f"--{each}port=0" for each in listeners)
    async with environment.serve(f"up --nodes 1 {free_ports}", "Press Ctrl-C") as output:
        await environment.run_command("account create ben --password-stdin", stdin=PASSWORD)
        await environment.run_command("mail deliver --to ben", stdin=MESSAGE)
        assert "INBOX" in await list_mailboxes(re.search(r"IMAP at ([\d.:]+)", output)[1], "ben")
        if has_pages:
            assert "<form" in await fetch(re.search(r"web .*(http://[\d.:]+)", output)[1])


async def test_node(install):
    """A host for storage nodes runs a whole local cluster."""
    environment = install("cli,node")
    await environment.import_modules("node")
    await deliver_to_local_cluster(environment, has_pages=False)


async def test_node_with_web(install):
    """With the extra `web`, a local cluster also serves the pages."""
    environment = install("cli,node,web")
    await deliver_to_local_cluster(environment, has_pages=True)


async def test_local(install):
    """The extra of the README has the packages of a whole local cluster and of the load test."""
    environment = install("local")
    await environment.import_modules("objects", "web.server", *OPTIONAL_GATEWAY_MODULES["jmap"])
    await environment.run("python", "-c", "import pysyncobj, rocksdict")
    await environment.run_command("load-test --dry-run")


async def test_test_kit(install):
    """The extra of the test kit runs a program against a cluster of its own."""
    environment = install("test-kit")
    await environment.import_modules("cluster.kit")
    python = str(environment.directory / "venv/bin/python")
    arguments = ("test-kit", "--nodes=1", "--", python, "-c", CLIENT_PROGRAM, "tested")
    assert "At noon?" in await environment.run("mailraft", *arguments)


async def test_setup(install):
    """The workstation of docs/mail-server.md has every command, and all modules of the setup."""
    environment = install("node,gateway")
    await environment.import_modules("cluster.cli", "cluster.setup", "cluster.kubernetes")
    await environment.run_command("cluster status")


async def call_through_router(environment, cluster, account, settings=""):
    """Run a router, and create an account through it."""
    settings += f'\nmap_file = "{cluster.folder}/map.json"\ndrain_s = 0'
    async with serve(environment, cluster, "router", "listen_address", settings) as address:
        await environment.run_command(f"account create {account} --server {address}")


async def test_router(install, cluster):
    """A router forwards calls without the packages of a node."""
    environment = install("cli,router")
    await environment.import_modules("router")
    await call_through_router(environment, cluster, "routed")


async def test_router_with_tracing(install, cluster):
    """A router starts with its exporter of traces, and forwards calls."""
    environment = install("cli,router,tracing")
    await environment.import_modules("wire", "cluster.process.traces")
    async with run_hook() as collector:
        address = collector.url.split("/")[2]
        settings = f'trace_address = "{address}"\ntrace_share = 0'
        await call_through_router(environment, cluster, "traced", settings)


async def test_client_with_tracing(install):
    """An application enables tracing with only that extra."""
    environment = install("tracing")
    program = f"from mailraft.wire import tracing\ntracing.enable()\n{CLIENT_PROGRAM}"
    assert "At noon?" in await environment.run("python", "-c", program, "application")


async def log_in_at_gateway(environment, cluster, settings=""):
    """Run a gateway, and log in with a password of the store."""
    settings = f"{DOMAINS}\n{settings}"
    async with serve(environment, cluster, "gateway", "imap_address", settings) as address:
        assert "INBOX" in await list_mailboxes(address)


async def test_gateway(install, cluster):
    """A gateway serves IMAP without any optional package."""
    environment = install("gateway")
    optional = [f"!{name}" for names in OPTIONAL_GATEWAY_MODULES.values() for name in names]
    await environment.import_modules("gateway", "sieve", "mime", "passwords", *optional)
    await log_in_at_gateway(environment, cluster)


async def test_gateway_with_jmap(install, cluster):
    """A gateway serves the session resource of JMAP."""
    environment = install("gateway,jmap")
    await environment.import_modules(*OPTIONAL_GATEWAY_MODULES["jmap"])
    credentials = base64.b64encode(f"alice:{PASSWORD}".encode()).decode()
    async with serve(environment, cluster, "gateway", "jmap_address") as address:
        url = f"http://{address}/.well-known/jmap"
        session = await fetch(url, {"Authorization": f"Basic {credentials}"})
    assert json.loads(session)["username"] == "alice"


async def test_gateway_with_hook(install, cluster):
    """A gateway logs a user in through the HTTP hook."""
    environment = install("gateway,hook")
    (environment.directory / "secret").write_text(SHARED_SECRET)
    (environment.directory / "secret").chmod(0o600)
    async with run_hook() as hook:
        table = f'[hook]\nurl = "{hook.url}"\nsecret_file = "secret"'
        settings = f'{DOMAINS}\nlogin_backends = ["hook"]\n{table}'
        async with serve(environment, cluster, "gateway", "imap_address", settings) as address:
            host, port = address.split(":")
            reader, writer = await asyncio.open_connection(host, int(port))
            response = base64.b64encode(f"\0carol\0{HOOK_PASSWORD}".encode())
            writer.write(b"a AUTHENTICATE PLAIN " + response + b"\r\nb LOGOUT\r\n")
            assert b"a OK" in await reader.read()
            writer.close()


async def test_gateway_with_oauth(install, cluster):
    """A gateway starts with the OAuth back end."""
    environment = install("gateway,oauth")
    await environment.import_modules(*OPTIONAL_GATEWAY_MODULES["oauth"])
    async with run_hook() as provider:
        table = f'[oauth]\nissuer = "{provider.url}"\naudiences = ["mail"]'
        settings = f'login_backends = ["store", "oauth"]\n{table}'
        await log_in_at_gateway(environment, cluster, settings)


async def test_gateway_with_rspamd(install, cluster):
    """A gateway starts with spam learning."""
    environment = install("gateway,rspamd")
    await environment.import_modules(*OPTIONAL_GATEWAY_MODULES["rspamd"])
    async with run_hook() as rspamd:
        await log_in_at_gateway(environment, cluster, f'rspamd_url = "{rspamd.url}"')


async def test_gateway_with_ldap(install, cluster):
    """A gateway starts with the LDAP back end, and its worker can load the LDAP client."""
    if not can_install_bonsai():
        pytest.skip("the headers of OpenLDAP are not installed")
    environment = install("gateway,ldap")
    await environment.import_modules(*OPTIONAL_GATEWAY_MODULES["ldap"])
    await environment.run("python", "-c", "import bonsai")
    async with run_hook() as directory:
        address = directory.url.split("/")[2]
        table = f'[ldap]\nurls = ["ldap://{address}"]\nbase_dn = "dc=org"\nstart_tls = false'
        settings = f'login_backends = ["store", "ldap"]\n{table}'
        await log_in_at_gateway(environment, cluster, settings)


async def test_web(install, cluster):
    """The web process serves its login page."""
    environment = install("web")
    await environment.import_modules("web", "!web.core.openid")
    web_key.ensure(cluster.certs_folder)
    settings = f'web_key_file = "{cluster.certs_folder}/web.secret"'
    async with serve(environment, cluster, "web", "listen_address", settings) as address:
        assert "<form" in await fetch(f"http://{address}/")


async def test_web_with_sso(install, cluster):
    """The login page offers single sign-on."""
    environment = install("sso")
    web_key.ensure(cluster.certs_folder)
    async with run_hook() as provider:
        settings = f"""
            web_key_file = "{cluster.certs_folder}/web.secret"
            login_backends = ["store", "oauth"]
            oauth = {{ issuer = "{provider.url}", audiences = ["mail"] }}
            sso = {{ client_id = "pages" }}
            domains = ["example.org"]
        """
        async with serve(environment, cluster, "web", "listen_address", settings) as address:
            assert "single sign-on" in await fetch(f"http://{address}/")


async def test_load_test(install):
    """The load test runs, and finds all mail that it has delivered."""
    environment = install("load-test")
    await environment.run_command("load-test --users 2 --accounts 2 --requests 20")
