"""Renders the chart, and checks the result with the parsers of the product."""

import json
import re
import tomllib
from pathlib import Path

import pytest
import yaml
from tests.system.kubernetes.programs import CHART, ROOT, find_program, run

from mailraft.cluster.kubernetes.release import list_node_names, parse_release
from mailraft.cluster.process import settings
from mailraft.cluster.volumes.policy import load_command_policy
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
DEFAULT_IDS = {"runAsUser": 10001, "runAsGroup": 10001, "fsGroup": 10001}
RESTRICTIONS = {
    "runAsNonRoot": True,
    "fsGroupChangePolicy": "OnRootMismatch",
    "seccompProfile": {"type": "RuntimeDefault"},
}


async def _render(*options: str, **outcome) -> str:
    return await run(find_program("helm"), "template", "mailraft", CHART, *options, **outcome)


async def _render_all(*kinds: str) -> dict[str, dict]:
    rules = f"--set-file=monitoring.rules={ROOT}/deploy/observability/alerts.yml"
    text = await _render("--values=-", rules, stdin=json.dumps(ALL_VALUES))
    objects = yaml.safe_load_all(text)
    return {each["metadata"]["name"]: each["spec"] for each in objects if each["kind"] in kinds}


async def _render_objects(*options: str, release: str = "mailraft") -> list[dict]:
    command = (find_program("helm"), "template", release, CHART, "--namespace=mail", "--values=-")
    text = await run(*command, "--set=toolbox.enabled=true", *options, stdin=json.dumps(ALL_VALUES))
    return list(yaml.safe_load_all(text))


def _list_pods(objects: list[dict]) -> list[dict]:
    """Return the specification of the pods of every workload."""
    specs = [each["spec"] for each in objects if "spec" in each]
    specs += [each["jobTemplate"]["spec"] for each in specs if "jobTemplate" in each]
    return [each["template"]["spec"] for each in specs if "template" in each]


def _expand_variables(container: dict, pod_name: str) -> dict[str, str]:
    """Return the variables of a container, as a kubelet computes them."""
    fields = {"metadata.name": pod_name}
    variables = {}
    for each in container["env"]:
        if "valueFrom" in each:
            value = fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        else:
            value = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], each["value"])
        variables[each["name"]] = value
    return variables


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


async def test_encryption_covers_the_pods_that_write_mail():
    """They get the settings, and a temporary directory of the nodes' storage class."""
    assert "ephemeral" not in await _render()
    objects = await _render_objects(
        "--set=encryption.required=true,node.storage.className=locked",
        "--set=encryption.trustedVolumes={/tmp}",
    )
    covered = set()
    for pod in _list_pods(objects):
        [container] = pod["containers"]
        [volume] = (each for each in pod["volumes"] if each["name"] == "tmp")
        variables = {each["name"]: each.get("value") for each in container.get("env", ())}
        policy = load_command_policy(variables)
        assert policy.require_encryption == ("ephemeral" in volume)
        if policy.require_encryption:
            covered.add(container["name"])
            assert policy.trusted_volumes == [Path(variables["TMPDIR"])]
            claim = volume["ephemeral"]["volumeClaimTemplate"]["spec"]
            assert claim["storageClassName"] == "locked"
            mounts = {each["mountPath"]: each["name"] for each in container["volumeMounts"]}
            assert mounts["/var/lib/mailraft"] == ("data" if container["name"] == "node" else "tmp")
    assert covered == {"node", "gateway", "grpc-gateway", "web", "backup", "toolbox"}


async def test_a_pod_is_the_host_of_its_nodes():
    """Each node has its own name, ports and directory, and is probed, scraped and reachable."""
    objects = await _render_objects("--set=processes=10")
    specs = {(each["kind"], each["metadata"]["name"]): each.get("spec") for each in objects}
    template = specs["StatefulSet", "mailraft-node-a"]["template"]
    assert "podAntiAffinity" in template["spec"]["affinity"]
    common = tomllib.loads(template["metadata"]["annotations"]["mailraft/settings"])
    nodes = []
    port_names = []
    for container in template["spec"]["containers"]:
        variables = {
            name.removeprefix(settings.ENV_PREFIX).lower(): value
            for name, value in _expand_variables(container, "mailraft-node-a-0").items()
            if name.startswith(settings.ENV_PREFIX)
        }
        node = settings.validate(settings.NodeSettings, common | variables, Path("node"))
        nodes.append(node)
        addresses = {
            each["name"]: f"0.0.0.0:{each['containerPort']}" for each in container["ports"]
        }
        port_names += addresses
        assert set(addresses.values()) == set(settings.list_listeners(node).values())
        assert addresses[container["readinessProbe"]["httpGet"]["port"]] == node.health_address
        assert node.resolve_address() in node.join
        assert node.physical_host == "mailraft-node-a-0"

    [job] = specs["Job", "mailraft-scale-down"]["template"]["spec"]["containers"]
    processes = parse_release(job["args"][1]).processes
    assert [each.node_name for each in nodes] == list_node_names(["mailraft-node-a-0"], processes)
    containers = [each["name"] for each in template["spec"]["containers"]]
    assert containers == list_node_names(["node"], processes)
    assert len({each.data_dir for each in nodes}) == 10
    assert str(nodes[0].data_dir) == common["data_dir"]
    listeners = {address for each in nodes for address in settings.list_listeners(each).values()}
    assert len(listeners) == len(set(port_names)) == 40
    rules = specs["NetworkPolicy", "mailraft-node"]["ingress"]
    assert {f"0.0.0.0:{each['port']}" for rule in rules for each in rule["ports"]} == listeners
    scraped = {each["port"] for each in specs["PodMonitor", "mailraft-node"]["podMetricsEndpoints"]}
    assert scraped == {each for each in port_names if each.startswith("metrics")}
    for name in ("router-a", "gateway-a", "grpc-gateway-a"):
        assert specs["Deployment", f"mailraft-{name}"]["replicas"] == 20
    assert specs["Deployment", "mailraft-web"]["replicas"] == 1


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


@pytest.mark.parametrize(
    ("values", "ids"),
    [
        ("openshift=false", DEFAULT_IDS),
        # The values that an upgrade reuses from a release before 0.8.0 have neither key.
        ("openshift=null,podSecurityContext=null", DEFAULT_IDS),
        ("openshift=true", {}),
        ("openshift=true,podSecurityContext.fsGroup=7", {"fsGroup": 7}),
        (
            "podSecurityContext.runAsUser=1000660000,podSecurityContext.runAsGroup=0",
            DEFAULT_IDS | {"runAsUser": 1000660000, "runAsGroup": 0},
        ),
    ],
)
async def test_the_ids_of_all_pods_follow_the_values(values, ids):
    """Every pod stays restricted, and another user gets a working directory that it can enter."""
    objects = await _render_objects(f"--set={values},certificates.certManager.enabled=false")
    pods = _list_pods(objects)
    assert pods
    for pod in pods:
        assert pod["securityContext"] == RESTRICTIONS | ids
        [container] = pod["containers"]
        assert container["securityContext"].keys().isdisjoint(DEFAULT_IDS)
        assert container.get("workingDir") == (None if ids == DEFAULT_IDS else "/tmp")


@pytest.mark.parametrize("component", ["router", "gateway", "web"])
async def test_certificates_name_their_services(component):
    """cert-manager and the Job get every name of a Service, and no other certificate has one."""
    service = f"prod-mailraft-{component}"
    names = {service + each for each in ("", ".mail", ".mail.svc", ".mail.svc.cluster.local")}
    objects = await _render_objects(release="prod")
    assert service in [each["metadata"]["name"] for each in objects if each["kind"] == "Service"]
    certificates = [each["spec"] for each in objects if each["kind"] == "Certificate"]
    hosts = {each["secretName"]: set(each.get("dnsNames", ())) for each in certificates}
    assert names <= hosts[service]
    assert [secret for secret, each in hosts.items() if each & names] == [service]
    assert ("mailraft" in hosts[service]) == (component == "router")

    objects = await _render_objects("--set=certificates.certManager.enabled=false", release="prod")
    [renewal] = _list_pods([each for each in objects if each["kind"] == "CronJob"])
    release = parse_release(renewal["containers"][0]["args"][1])
    assert set(release.certificates[service].hosts) == hosts[service]


async def test_default_certificates_have_the_public_names():
    """Each configured name is covered, unless it would let a process impersonate a router."""
    objects = await _render_objects(
        "--set=web.publicUrl=https://[2001:db8::1]:8443/,web.tlsSecret=,gateway.tlsSecret=",
        "--set=gateway.settings.jmap_url=https://JMAP.example.org:444",
        "--set=gateway.settings.domains={example.org,bücher.example.org}",
        "--set=gateway.settings.name=api.example.org,certificates.routerHosts={api.example.org}",
        '--set-json=web.settings.mail_endpoints=[{"protocol":"imap","host":"imap.example.org"}]',
    )
    certificates = [each["spec"] for each in objects if each["kind"] == "Certificate"]
    by_name = {each["commonName"]: each for each in certificates}
    for name, labels in (("gateway", ["jmap", "imap"]), ("web", ["autoconfig"])):
        public = [each for each in by_name[name]["dnsNames"] if each.endswith(".org")]
        assert public == [f"{each}.example.org" for each in labels]
    assert by_name["web"]["ipAddresses"] == ["2001:db8::1"]


async def test_the_labels_select_all_mail_and_keys():
    """The command of the manual deletes the Secrets of cert-manager and the volume claims."""
    objects = await _render_objects()
    labels = [
        each["spec"]["secretTemplate"]["labels"]
        for each in objects
        if each["kind"] == "Certificate"
    ]
    assert labels
    # Kubernetes gives a claim the labels of the selector of its StatefulSet.
    labels += [
        each["spec"]["selector"]["matchLabels"] for each in objects if each["kind"] == "StatefulSet"
    ]
    selector = {"app.kubernetes.io/name": "mailraft", "app.kubernetes.io/instance": "mailraft"}
    assert [each for each in labels if not selector.items() <= each.items()] == []


async def test_argo_cd_runs_the_rolling_update_beside_broken_pods():
    """That Job is in the phase and the wave of the nodes, and the other hooks keep their order."""
    for each in await _render_objects():
        annotations = each["metadata"].get("annotations", {})
        phase = annotations.get("argocd.argoproj.io/hook")
        wave = annotations.get("argocd.argoproj.io/sync-wave")
        if (each["kind"], each["metadata"]["name"]) == ("Job", "mailraft-rolling-update"):
            assert (phase, wave) == ("Sync", "0")
        elif "helm.sh/hook" in annotations:
            assert annotations["helm.sh/hook"].startswith("pre-")
            assert (phase, wave) == ("PreSync", annotations["helm.sh/hook-weight"])
        else:
            assert (phase, wave) == (None, None)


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
        ("processes=11", "maximum"),
        ("node.settings.data_dir=/mnt", "the chart determines this value"),
        ("podSecurityContext.runAsUser=0", "minimum"),
        ("web.enabled=true", "web.publicUrl"),
        ("backup.enabled=true", "backup.url"),
        ("coldStorage.url=s3://mail/cold", "coldStorage.keySecret"),
        ("zones[0].name=a,zones[0].nodes=1,zones[1].name=a,zones[1].nodes=2", "listed twice"),
    ],
)
async def test_bad_values_are_named(value, cause):
    """A mistake in the values is refused with its cause before anything is installed."""
    assert cause in await _render(f"--set={value}", succeeds=False)
