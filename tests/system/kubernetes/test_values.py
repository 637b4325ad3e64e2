"""Renders the chart, and checks the result with the parsers of the product."""

import json
import tomllib
from pathlib import Path

import pytest
import yaml
from tests.system.kubernetes.programs import CHART, ROOT, find_program, run

from mailraft.cluster.kubernetes.release import parse_release
from mailraft.cluster.process import settings
from mailraft.wire.server import privileges

pytestmark = pytest.mark.slow
LDAP = {"urls": ["ldaps://ldap.example.org"], "base_dn": 'ou="a & b",dc=org', "start_tls": False}
ALL_VALUES = {
    "zones": [{"name": name, "nodes": 2} for name in "abc"],
    "node": {"settings": {"disk_reserve_bytes": 5_000_000_000, "search_index": False}},
    "gateway": {
        "postfixPeers": [{"podSelector": {}}],
        "settings": {"domains": ["example.org"], "login_backends": ["ldap"], "ldap": LDAP},
    },
    "web": {"enabled": True, "publicUrl": "https://mail.example.org"},
    "backup": {"enabled": True, "url": "s3://backups/mail", "credentialsSecret": "s3"},
    "coldStorage": {"url": "s3://mail/cold", "keySecret": "cold", "credentialsSecret": "aws"},
    "monitoring": {"enabled": True, "labels": {"release": "prometheus"}},
    "certificates": {
        "certManager": {"enabled": True},
        "clients": {"desk": {"permissions": ["read"], "domains": ["example.org"]}},
    },
}


async def _render(*options: str, **outcome) -> str:
    return await run(find_program("helm"), "template", "mailraft", CHART, *options, **outcome)


async def _render_all(*kinds: str) -> dict[str, dict]:
    rules = f"--set-file=monitoring.rules={ROOT}/deploy/observability/alerts.yml"
    text = await _render("--values=-", rules, stdin=json.dumps(ALL_VALUES))
    objects = yaml.safe_load_all(text)
    return {each["metadata"]["name"]: each["spec"] for each in objects if each["kind"] in kinds}


async def test_settings_reach_the_processes():
    """Each kind of process accepts its file, with large numbers, tables and inherited settings."""
    workloads = await _render_all("StatefulSet", "Deployment")

    def load(name, kind, **from_environment):
        annotations = workloads[f"mailraft-{name}"]["template"]["metadata"]["annotations"]
        values = tomllib.loads(annotations["mailraft/settings"])
        return settings.validate(kind, values | from_environment, Path(name))

    node = load("node-b", settings.NodeSettings, node_name="mailraft-node-b-0")
    assert (node.zone, node.disk_reserve_bytes, node.search_index) == ("b", 5_000_000_000, False)
    assert node.cold_url == "s3://mail/cold"
    assert [each.partition(".")[0][-3:] for each in node.join] == ["a-0", "b-0", "c-0"]
    assert load("router-c", settings.RouterSettings).zone == "c"
    for frontend in (
        load("gateway-a", settings.GatewaySettings),
        load("grpc-gateway-a", settings.GatewaySettings, grpc_advertise_address="pod:7400"),
        load("web", settings.WebSettings),
    ):
        assert frontend.ldap.model_dump(include=set(LDAP)) == LDAP


async def test_cert_manager_gets_roles_and_limits():
    """The Certificates have subjects that a server accepts, and no Job overwrites their Secrets."""
    objects = await _render_all("Certificate", "Job", "CronJob")
    desk = objects["mailraft-client-desk"]
    granted = privileges.parse(*desk["subject"]["organizationalUnits"], desk["uris"])
    assert (granted.permissions, granted.accounts.domains) == ({"read"}, ("example.org",))
    assert objects["mailraft-admin"]["subject"]["organizationalUnits"] == ["operator"]
    assert {"client auth", "server auth"} < set(objects["mailraft-node"]["usages"])
    [container] = objects["mailraft-certificates"]["template"]["spec"]["containers"]
    assert parse_release(container["args"][1]).certificates == {}
    assert "mailraft-renewal" not in objects


async def test_alert_rules_are_passed_on():
    """The templates in the annotations of the alerts survive the rendering."""
    rules = yaml.safe_load((ROOT / "deploy/observability/alerts.yml").read_text())
    assert await _render_all("PrometheusRule") == {"mailraft": rules}


async def test_defaults_are_safe():
    """Unauthenticated listeners are closed, and an upgrade never creates a cluster."""
    installation = await _render()
    assert "lmtp" not in installation
    assert "mailraft-init" in installation
    assert "mailraft-init" not in await _render("--is-upgrade")


async def test_no_gateway_offers_lmtp_to_all_pods():
    """Both kinds of gateway have a policy, because they share their environment variables."""
    policies = await _render_all("NetworkPolicy")
    for name in ("mailraft-gateway", "mailraft-grpc-gateway"):
        [public] = [rule for rule in policies[name]["ingress"] if "from" not in rule]
        assert {"port": 8080} in public["ports"]
        assert {"port": 2424} not in public["ports"]


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        ("node.replica=5", "/node/replica"),
        ("node.replicas=0", "minimum"),
        ("node.settings.data_dir=/mnt", "the chart determines this value"),
        ("web.enabled=true", "web.publicUrl"),
        ("backup.enabled=true", "backup.url"),
        ("coldStorage.url=s3://mail/cold", "coldStorage.keySecret"),
        ("zones[0].name=a,zones[0].nodes=1,zones[1].name=a,zones[1].nodes=2", "listed twice"),
    ],
)
async def test_bad_values_are_named(value, cause):
    """A mistake in the values is refused with its cause before anything is installed."""
    assert cause in await _render(f"--set={value}", succeeds=False)
