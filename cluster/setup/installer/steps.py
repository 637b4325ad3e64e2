"""The order of an installation: all refusals first, then the changes, and the restarts last."""

from __future__ import annotations

import json
import tomllib
from pathlib import PurePosixPath
from typing import Any

from . import program, services, system
from .archive import Bundle
from .context import Installation, compute_fingerprint
from .errors import InstallError, RefusedError
from .files import FilePlan
from .paths import DATA_DIRECTORY, FAIL2BAN_DIRECTORY, MAP_FILE, SETTINGS_DIRECTORY, TLS_CERTIFICATE
from .postfix import MAIN_CF, MASTER_CF, PostfixPlan
from .smtp_greeting import require_greetings

_FAIL2BAN_START_S = 30.0


def install(run: Installation, bundle: Bundle) -> None:
    """Bring the host to the state that the bundle describes. Raises InstallError."""
    manifest, state = run.manifest, run.state
    serves_mail = bool(manifest.postfix_main) and not run.options.storage_only
    _check_identity(run)
    program.check_host(run, bundle)
    services.check_no_node_is_dropped(run)
    files = FilePlan(run, bundle)
    _check_data_directories(run, files)
    _check_no_second_cluster(run, files)
    _check_name_is_reachable(run, files)
    postfix = PostfixPlan(run) if serves_mail else None
    _refuse_conflicts(files.conflicts + (postfix.conflicts if postfix else []))
    if postfix:
        postfix.check()

    state.cluster_id, state.host = manifest.cluster_id, manifest.host
    run.save_state()
    system.install_packages(run)
    if postfix and not postfix.is_installed:
        PostfixPlan(run).check()
    system.create_users(run)
    system.create_directories(run)
    directory = program.install(run, bundle)
    plan = services.ServicePlan(run, directory, files.read)
    with files.apply():
        plan.check_settings()
        state.serial = manifest.serial
    services.stop_obsolete(run)
    program.activate(run, directory)
    plan.apply()
    if serves_mail:
        _configure_postfix(run, files)
        _configure_fail2ban(run, files)
    if not run.options.dry_run:
        plan.report_readiness()


def _check_identity(run: Installation) -> None:
    """Raise RefusedError unless the bundle is a current one for this host and its cluster."""
    manifest, state = run.manifest, run.state
    cluster_id = state.cluster_id or _read_cluster_id(run)
    if cluster_id not in ("", manifest.cluster_id):
        raise RefusedError(
            f"this host belongs to the cluster {cluster_id}, but the bundle is for the cluster "
            f"{manifest.cluster_id}",
            "use the bundle from the directory with which this cluster was set up",
        )
    if state.host not in ("", manifest.host):
        raise RefusedError(
            f"this host is {state.host}, but the bundle is for {manifest.host}",
            f"install {state.host}.bundle here",
        )
    if not run.host.has_address(manifest.address):
        raise RefusedError(
            f"the bundle is for {manifest.host}, and this host does not have its address "
            f"{manifest.address}",
            "install this host's own bundle",
        )
    if manifest.serial < state.serial and not run.options.allow_older:
        raise RefusedError(
            f"the bundle (serial {manifest.serial}) is older than the installed one "
            f"(serial {state.serial})",
            "copy the current bundle to this host, or pass --allow-older",
        )


def _read_cluster_id(run: Installation) -> str:
    """Return the cluster of a host that was set up by hand, or "" if it has none."""
    try:
        cluster_map = json.loads(run.host.read(MAP_FILE) or b"{}")
        return str(cluster_map.get("cluster_id") or cluster_map.get("clusterId") or "")
    except ValueError, AttributeError:
        return ""  # The file is reported as a conflict.


def _check_data_directories(run: Installation, files: FilePlan) -> None:
    """Raise RefusedError if a node would leave its data behind and start with another directory."""
    for config in (each.config for each in run.manifest.services if each.kind == "node"):
        old, new = (_parse_data_dir(each) for each in (run.host.read(config), files.read(config)))
        if old and new and any(run.host.path(old).glob("*")):
            target = run.host.path(new)
            if not (target.exists() and target.samefile(run.host.path(old))):
                raise RefusedError(
                    f"{config} has its data in {old}, but the bundle expects it in {new}",
                    "stop the node, and move or mount its data there",
                )


def _check_no_second_cluster(run: Installation, files: FilePlan) -> None:
    """Raise RefusedError if a host without data would form a cluster apart from the other hosts.

    The bundles that add hosts to a single one have a map in which the first host is still the only
    voter. With an empty disk, it would elect itself and reject the mail of every account.
    """
    own = {each.node for each in run.manifest.services if each.node}
    try:
        cluster_map = json.loads(files.read(MAP_FILE) or b"{}")
        members = _list_members(cluster_map)
        voters = {
            each["node_id"]
            for each in cluster_map["meta"]["replicas"]
            if each.get("role") == "REPLICA_ROLE_VOTER"
        }
    except ValueError, KeyError, TypeError:
        return  # `mailraft config check` reports a damaged map.
    has_data = any(
        each.name != "lost+found"
        for node in voters
        for each in run.host.path(f"{DATA_DIRECTORY}/node-{node}").glob("*")
    )
    if voters <= own and members - own and not has_data:
        raise RefusedError(
            "this host has no data, but the bundle's map names it as the only host with replicas",
            "mount its data, or run `mailraft setup` again and install the new bundle; if no other "
            "host has received replicas, create a new cluster and restore a backup",
        )


def _check_name_is_reachable(run: Installation, files: FilePlan) -> None:
    """Raise RefusedError if the other hosts could not reach the nodes, which listen on a name."""
    name = run.manifest.address
    address = run.host.find_loopback_mapping(name)
    if not address:
        return
    problem = f"{name} has the loopback address {address} here, which no other machine can reach"
    hint = f"remove {name} from the line for {address} in /etc/hosts, or give it its real address"
    own = {each.node for each in run.manifest.services if each.node}
    try:
        members = _list_members(json.loads(files.read(MAP_FILE) or b"{}"))
    except ValueError, KeyError, TypeError:
        members = own  # `mailraft config check` reports a damaged map.
    if members - own:
        raise RefusedError(problem, hint)
    # A single host works if it is also the workstation.
    run.note(f"{problem}; {hint}")


def _list_members(cluster_map: dict[str, Any]) -> set[int]:
    nodes = cluster_map["nodes"]
    return {each["id"] for each in nodes if each.get("state") != "NODE_STATE_REMOVED"}


def _parse_data_dir(content: bytes | None) -> str:
    try:
        data_dir = tomllib.loads((content or b"").decode())["data_dir"]
    except ValueError, KeyError:
        return ""
    return str(PurePosixPath(SETTINGS_DIRECTORY, str(data_dir)))


def _refuse_conflicts(conflicts: list[str]) -> None:
    if conflicts:
        raise RefusedError(
            "\n  ".join(["the bundle conflicts with this host's settings:", *conflicts]),
            "resolve each conflict by hand, or pass --on-conflict=keep or --on-conflict=replace, "
            "which saves a copy",
        )


def _configure_postfix(run: Installation, files: FilePlan) -> None:
    # The plan is made again, because Postfix may have been installed since the first one.
    plan = PostfixPlan(run)
    _refuse_conflicts(plan.conflicts)
    plan.apply()
    fingerprint = compute_fingerprint(map(files.read, (MAIN_CF, MASTER_CF, TLS_CERTIFICATE)))
    if run.options.dry_run and (plan.changes or plan.removals):
        fingerprint = ""
    # Debian's unit counts as active even if Postfix has failed to start.
    running = not run.host.try_run("postfix", "status").returncode
    services.reload_if_changed(run, "postfix", fingerprint, running=running)
    if running and {"inet_interfaces", "inet_protocols"} & {*plan.changes, *plan.removals}:
        run.note("Postfix listens on its new addresses only after `systemctl restart postfix`")
    if not run.options.dry_run and not running and run.host.try_run("postfix", "status").returncode:
        raise InstallError("Postfix did not start", "see `journalctl --unit 'postfix*'`")
    if not run.options.dry_run:
        require_greetings(run)


def _configure_fail2ban(run: Installation, files: FilePlan) -> None:
    host = run.host
    paths = [each.path for each in run.manifest.files if each.path.startswith(FAIL2BAN_DIRECTORY)]
    running = not host.try_run("systemctl", "is-active", "fail2ban").returncode
    changes = len(run.changes)
    services.reload_if_changed(
        run, "fail2ban", compute_fingerprint(map(files.read, paths)), running=running
    )
    if run.options.dry_run:
        return
    deadline = host.now() + (_FAIL2BAN_START_S if len(run.changes) > changes else 0)
    while host.try_run("fail2ban-client", "status", "mailraft").returncode:
        if host.now() >= deadline:
            # The mail service works without the jail, and the administrator may have disabled it.
            run.note("the fail2ban jail mailraft is not active; see `journalctl --unit fail2ban`")
            return
        host.sleep(1)
