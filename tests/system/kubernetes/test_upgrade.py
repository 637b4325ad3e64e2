"""Upgrades the last release under real kubelets, and restores the cluster from its backup."""

import json
from importlib import metadata

import pytest
from tests.compat.upgrade.release import install_release
from tests.system.kubernetes.kubelets import Kubernetes, in_kubernetes
from tests.system.kubernetes.operations import (
    SERVER_PODS,
    SERVERS,
    TOOLBOX,
    install,
    prepare_deliveries,
    uninstall,
    upgrade,
    wait_for_health,
    wait_for_members,
)
from tests.system.kubernetes.programs import CHART, ROOT, run, wait_until

from commands import COMMAND
from mailraft.cluster.backup.stores.key_file import create_key_file

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]
BACKUP = "--set=backup.existingClaim=backups,backup.keySecret=backup-key"
OWN_OBJECTS = "--selector=app.kubernetes.io/name=mailraft,app.kubernetes.io/instance=mailraft"
CLAIM = {
    "apiVersion": "v1",
    "kind": "PersistentVolumeClaim",
    "metadata": {"name": "backups"},
    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
}


@in_kubernetes
async def test_an_upgrade_and_a_restore_keep_all_mail(cluster: Kubernetes):
    """No call fails during the upgrade, and the backup service of both releases fills one store."""
    key_file = cluster.directory / "key"
    create_key_file(key_file)
    await cluster.kubectl("create", "secret", "generic", "backup-key", f"--from-file={key_file}")
    await cluster.kubectl("create", "--filename=-", stdin=json.dumps(CLAIM))
    released_chart = install_release().directory / CHART.relative_to(ROOT)
    await install(cluster, TOOLBOX, BACKUP, "--set=backup.enabled=true", chart=released_chart)
    async with await prepare_deliveries(cluster) as deliveries:
        await deliveries.measure("install the last release", wait_for_members(cluster, 3))
        await deliveries.measure("upgrade", _upgrade(cluster))
        await deliveries.measure("replace the CA", _replace_authority(cluster))
        await deliveries.stop()
    await deliveries.audit()
    await _restore(cluster)
    await cluster.save_secret("mailraft-client-app")
    await deliveries.audit()


async def _upgrade(cluster: Kubernetes) -> None:
    await upgrade(cluster)
    await cluster.wait_for_ready(SERVER_PODS + 2, *SERVERS, "toolbox", "backup")
    await wait_for_health(cluster)
    await cluster.run_in_toolbox("upgrade", "finalize", "--yes")
    nodes = json.loads(await cluster.run_in_toolbox("node", "list", "--json"))
    assert {each["version"] for each in nodes} == {metadata.version("mailraft")}


async def _replace_authority(cluster: Kubernetes) -> None:
    directory = await cluster.save_secret("mailraft-ca")
    files = [f"--from-file={directory / name}" for name in ("ca.pem", "ca.key")]
    for step in ("trust", "sign", "forget"):
        await run(*COMMAND, "certs", "rotate", f"--authority={step}", f"--dir={directory}")
        rendering = ("--dry-run=client", "--output=yaml")
        secret = await cluster.kubectl(
            "create", "secret", "generic", "mailraft-ca", *files, *rendering
        )
        await cluster.kubectl(
            "patch", "secret", "mailraft-ca", "--patch-file=/dev/stdin", stdin=secret
        )
        await cluster.kubectl("create", "job", step, "--from=cronjob/mailraft-renewal")
        await cluster.kubectl("wait", f"job/{step}", "--for=condition=Complete", "--timeout=5m")
        await cluster.save_secret("mailraft-client-app")
        for pod in await cluster.get("pods", "--field-selector=status.phase=Running"):
            await _wait_for_files(cluster, pod)


async def _wait_for_files(cluster: Kubernetes, pod: dict) -> None:
    """Wait until the kubelet has given a pod the current files of its certificate."""
    name = pod["metadata"]["name"]
    [volume] = [each for each in pod["spec"]["volumes"] if each["name"] == "certs"]
    directory = await cluster.save_secret(volume["secret"]["secretName"])
    files = ("ca.crt", "tls.crt")
    expected = "".join((directory / each).read_text() for each in files)

    async def is_current() -> bool:
        paths = [f"/etc/mailraft/certs/{each}" for each in files]
        return await cluster.kubectl("exec", name, "--", "cat", *paths) == expected

    await wait_until(f"{name} has its new files", is_current)


async def _restore(cluster: Kubernetes) -> None:
    """Lose all volumes and Secrets of the chart, and restore into a new installation."""

    async def is_archived() -> bool:
        log = await cluster.kubectl("logs", "deployment/mailraft-backup", "--tail=1")
        return "entries=0 " in log and "behind=0." in log

    await wait_until("the log is archived", is_archived)
    await uninstall(cluster)
    assert "mailraft-ca" in await cluster.kubectl("delete", "pvc,secret", OWN_OBJECTS)
    await install(cluster, "--wait-for-jobs", TOOLBOX, BACKUP)
    await wait_for_health(cluster)
    assert "restorable" in await cluster.run_in_toolbox("backup", "verify")
    await cluster.run_in_toolbox("restore", "cluster", "--requeue")
    await cluster.run_in_toolbox("check", "hash")
