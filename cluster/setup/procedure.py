"""Runs the setup: from a description to certificates, registered nodes and bundles.

Everything is validated before the first change. Each change is idempotent, so an interrupted run
is completed by repeating it.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import re
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.errors import SettingsError, UnreachableError
from mailraft.cluster.ops.certs import authority, revocation_file, web_key
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.cluster.setup import (
    advice,
    host_bundle,
    identities,
    membership,
    postfix_table,
    program,
)
from mailraft.cluster.setup.adoption import ManualInstallation
from mailraft.cluster.setup.bundle_store import BundleStore
from mailraft.cluster.setup.description_file import DescriptionChanges, DescriptionFile
from mailraft.cluster.setup.directory import SetupDirectory, make_default
from mailraft.cluster.setup.host_plan import HostPlan
from mailraft.cluster.setup.installer.paths import WEB_KEY
from mailraft.cluster.setup.running_cluster import RunningCluster, find_listening_node
from mailraft.common import file_status, private_files
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import Credentials

LOG_KEY_BYTES = 32


@dataclass(frozen=True, slots=True)
class SetupOptions:
    directory: SetupDirectory
    version: str  # The release that is running, which the bundles will contain.
    changes: DescriptionChanges = field(default_factory=DescriptionChanges)
    source: Path | None = None
    adopt: Path | None = None
    new_cluster: bool = False
    renew_certificates: bool = False
    downgrade: bool = False
    dry_run: bool = False


@dataclass(frozen=True, slots=True)
class HostReport:
    name: str
    address: str
    nodes: Sequence[str]
    gateways: int
    bundle: Path
    changes: Sequence[str]  # This is empty if the bundle is unchanged.


@dataclass(slots=True)
class SetupReport:
    """What a run did, or what a dry run would do."""

    cluster_id: str = ""
    hosts: list[HostReport] = field(default_factory=list)
    removed_hosts: list[str] = field(default_factory=list)
    added_nodes: list[str] = field(default_factory=list)
    issued_certificates: list[str] = field(default_factory=list)
    certificates_expire: dt.date | None = None
    notes: list[str] = field(default_factory=list)
    next_steps: list[str] = field(default_factory=list)


def run(options: SetupOptions, on_progress: Callable[[str], None] = lambda _: None) -> SetupReport:
    """Bring a setup directory and its bundles up to date. Raises ClusterError or MailraftError."""
    with contextlib.nullcontext() if options.dry_run else options.directory.lock():
        return _Setup(options, on_progress).run()


class _Setup:
    """The state of one run."""

    def __init__(self, options: SetupOptions, on_progress: Callable[[str], None]) -> None:
        self._options, self._directory, self._on_progress = options, options.directory, on_progress
        self._file = DescriptionFile(self._directory.description, options.changes)
        self._description = self._file.description
        self._store = BundleStore(self._directory)
        self._report = SetupReport()
        self._adopted: ManualInstallation | None = None
        self._cluster: RunningCluster | None = None
        self._status: ClusterStatus | None = None
        self._connection_problem = ""

    @property
    def _certs(self) -> Path:
        """The directory that holds the cluster's certificates before this run changes anything."""
        return self._adopted.certs if self._adopted else self._directory.certs

    def run(self) -> SetupReport:
        options, report = self._options, self._report
        self._check_version()
        report.notes += postfix_table.check_values(
            self._description.postfix, self._directory.description
        )
        cluster_map = self._determine_map()
        new_nodes = membership.plan_new_nodes(self._description, cluster_map)
        self._check_membership(cluster_map, new_nodes)
        plans = self._plan_hosts(membership.predict_map(cluster_map, new_nodes))
        self._check_web_key(plans)
        had_web = {name for name, each in self._store.manifests.items() if each.has_web}
        extras = host_bundle.list_extras(plans, self._directory.description)
        selected = program.select(self._directory.programs, options.version, extras, options.source)
        bundles = self._preview(plans, selected)
        if not options.dry_run:
            plans = self._apply(cluster_map, new_nodes, selected)
            bundles = self._assemble(plans, selected, Path.read_bytes)
        report.cluster_id = cluster_map.cluster_id
        report.added_nodes = [each.name for each in new_nodes]
        report.hosts = [self._describe(*pair) for pair in zip(plans, bundles, strict=True)]
        report.removed_hosts = sorted(self._store.manifests.keys() - self._description.hosts.keys())
        if not options.dry_run:
            self._write(bundles, selected)
        changed = [each.name for each in report.hosts if each.changes]
        report.notes += [f"there is no key {each} to remove" for each in self._file.absent_keys]
        report.notes += advice.iter_notes(plans)
        report.notes += authority.list_expiry_warnings(self._directory.certs)
        report.next_steps += advice.iter_next_steps(
            plans, changed, new_nodes, self._status, options.version
        )
        report.next_steps += advice.iter_web_steps(plans, had_web)
        return report

    # ---- Reading and checking --------------------------------------------------------------------

    def _check_version(self) -> None:
        """Refuse to undo an upgrade because an older command happens to be first on the PATH."""
        version = self._options.version
        for manifest in self._store.manifests.values():
            is_newer = _parse_release(manifest.version) > _parse_release(version)
            if is_newer and not self._options.downgrade:
                raise SettingsError(
                    f"the bundles contain {manifest.version}, but this command is {version}",
                    "run the newer command, or add --downgrade",
                )

    def _determine_map(self) -> cluster_pb2.ClusterMap:
        """Return the cluster's current map, the last one known, or that of a new cluster."""
        options, path = self._options, self._directory.map
        if options.adopt is not None and not self._is_adopted(options.adopt):
            self._adopted = ManualInstallation.find(options.adopt)
            path = self._adopted.map
        elif options.new_cluster or not file_status.exists(path):
            return self._make_new_map()
        saved = mapfile.load(path)
        current = self._fetch_map(saved)
        if current is None:
            return saved
        if self._adopted is None:
            named_hosts = options.changes.values.get("hosts", {})
            readded = [name for name, values in named_hosts.items() if "address" in values]
            membership.check_removals(self._description, saved, current, readded)
        # A map that differs only in details is not worth new bundles for all hosts.
        return saved if membership.has_same_layout(saved, current) else current

    def _is_adopted(self, folder: Path) -> bool:
        """Return whether an earlier run has adopted the cluster. Raises SettingsError."""
        if not (
            file_status.exists(self._directory.map)
            and file_status.exists(self._directory.certs / "ca.pem")
        ):
            return False
        other_map = folder / "map.json"
        if mapfile.load(other_map).cluster_id != mapfile.load(self._directory.map).cluster_id:
            raise SettingsError(
                f"{self._directory.path} already describes another cluster", "use a new directory"
            )
        return True

    def _make_new_map(self) -> cluster_pb2.ClusterMap:
        directory = self._directory
        was_used = file_status.exists(directory.state) or file_status.exists(
            directory.certs / "ca.pem"
        )
        if was_used and not self._options.new_cluster:
            raise SettingsError(
                f"{directory.map} is missing",
                "copy /etc/mailraft/map.json from a host, or add --new-cluster if there is no "
                "cluster yet",
            )
        cluster_map = membership.make_initial_map(self._description)
        # The new cluster has the CA of the lost one, and its backup may predate a revocation.
        cluster_map.revocations.extend(revocation_file.read(self._certs))
        for each in (
            cluster_map,
            *([mapfile.load(directory.map)] if file_status.exists(directory.map) else ()),
        ):
            if address := find_listening_node(each):
                raise SettingsError(
                    f"cannot create a new cluster, because a server already listens at {address}",
                    "use the directory of the existing cluster, or --adopt if it has none",
                )
        return cluster_map

    def _fetch_map(self, saved: cluster_pb2.ClusterMap) -> cluster_pb2.ClusterMap | None:
        address = find_listening_node(saved)
        if address is None:
            self._connection_problem = "no node accepts connections"
            return None
        others = [
            each.address for each in membership.list_members(saved) if each.address != address
        ]
        credentials = Credentials(self._certs, "admin")
        cluster = RunningCluster(address, credentials, saved.cluster_id, others)
        try:
            current, self._status = cluster.fetch_state()
        except errors.MailraftError as error:
            # Expired certificates cause this too, and this run must be able to renew them.
            self._connection_problem = f"{address} reports: {error.message}"
            return None
        self._cluster = cluster
        return current

    def _check_membership(
        self, cluster_map: cluster_pb2.ClusterMap, new_nodes: Sequence[cluster_pb2.Node]
    ) -> None:
        if problem := self._connection_problem:
            if self._adopted is not None:
                raise UnreachableError(f"cannot adopt the cluster: {problem}", "start its nodes")
            if new_nodes:
                raise UnreachableError(
                    f"cannot add {new_nodes[0].name} to the cluster: {problem}",
                    "start the existing hosts and check the firewall; if no bundle was ever "
                    "installed, add --new-cluster",
                )
            self._report.notes.append(f"the last known cluster map was used, because {problem}")
        addresses = {each.address for each in self._store.manifests.values()}
        for node in membership.list_undescribed_nodes(self._description, cluster_map):
            if self._adopted is not None:
                raise SettingsError(
                    f"no host has the address of the node {node.name} at {node.address}",
                    "add --host NAME=ADDRESS",
                )
            if membership.get_host_address(node) in addresses:
                raise SettingsError(
                    f"the host of the node {node.name} cannot be removed while that node is in "
                    "the cluster",
                    f"run `mailraft node decommission {node.name}` first",
                )

    def _check_web_key(self, plans: Sequence[HostPlan]) -> None:
        """Refuse a damaged key, and refuse to replace a lost one, which the admins depend on."""
        path = self._certs / web_key.FILE_NAME
        if not any(each.has_web for each in plans):
            return
        if file_status.exists(path):
            web_key.read(path)
        elif not self._options.new_cluster and any(
            each.has_web for each in self._store.manifests.values()
        ):
            raise SettingsError(f"{path} is missing", f"copy {WEB_KEY} from a host")

    def _plan_hosts(self, cluster_map: cluster_pb2.ClusterMap) -> list[HostPlan]:
        return [HostPlan(name, self._description, cluster_map) for name in self._description.hosts]

    def _list_due(
        self, plans: Sequence[HostPlan], certs: Path
    ) -> list[identities.CertificateRequest]:
        renew_all = self._options.renew_certificates
        due = identities.list_due(certs, identities.list_all(plans), renew_all=renew_all)
        self._report.issued_certificates = [each.name for each in due]
        return due

    def _preview(
        self, plans: Sequence[HostPlan], selected: program.Program
    ) -> list[host_bundle.HostBundle]:
        """Assemble the bundles with empty files in place of the keys that are not created yet."""
        due = {each.name for each in self._list_due(plans, self._certs)}

        def read_key(path: Path) -> bytes:
            return b"" if path.stem in due or not file_status.exists(path) else path.read_bytes()

        return self._assemble(plans, selected, read_key)

    def _assemble(
        self,
        plans: Sequence[HostPlan],
        selected: program.Program,
        read_key: Callable[[Path], bytes],
    ) -> list[host_bundle.HostBundle]:
        return [host_bundle.assemble(each, self._directory, selected, read_key) for each in plans]

    def _describe(self, plan: HostPlan, bundle: host_bundle.HostBundle) -> HostReport:
        return HostReport(
            name=plan.name,
            address=plan.host.address,
            nodes=[each.name for each in plan.nodes],
            gateways=self._description.count_gateways(plan.host),
            bundle=self._directory.get_bundle(plan.name),
            changes=self._store.list_changes(bundle.manifest),
        )

    # ---- Changing --------------------------------------------------------------------------------

    def _apply(
        self,
        cluster_map: cluster_pb2.ClusterMap,
        new_nodes: Sequence[cluster_pb2.Node],
        selected: program.Program,
    ) -> list[HostPlan]:
        """Make every change that the bundles depend on, and return the final plans."""
        directory, report = self._directory, self._report
        if not selected.is_built:
            self._on_progress(f"building mailraft {selected.version} from {selected.source}")
            program.build(selected)
        if self._adopted is not None:
            self._adopted.copy_certificates(directory.certs)
        if (previous := self._file.save()) is not None:
            report.notes.append(f"setup.toml was rewritten without comments; {previous} has them")
        if new_nodes:
            assert self._cluster is not None
            cluster_map = self._cluster.add_nodes(new_nodes)
        if self._options.new_cluster and file_status.exists(directory.map):
            previous = private_files.save_numbered_copy(directory.map)
            report.notes.append(f"the map of the previous cluster is in {previous}")
        mapfile.save(directory.map, cluster_map)
        plans = self._plan_hosts(cluster_map)
        identities.issue(directory.certs, self._list_due(plans, directory.certs))
        requests = identities.list_all(plans)
        report.certificates_expire = identities.find_first_expiry(directory.certs, requests)
        if not file_status.exists(directory.log_key):
            private_files.replace(directory.log_key, secrets.token_hex(LOG_KEY_BYTES).encode())
        if any(each.has_web for each in plans):
            web_key.ensure(directory.certs)
        return plans

    def _write(self, bundles: Sequence[host_bundle.HostBundle], selected: program.Program) -> None:
        if outdated := [each for each in bundles if not self._store.is_current(each.manifest)]:
            members = selected.read_members()
            for bundle in outdated:
                self._store.write(bundle, members)
        for name in self._report.removed_hosts:
            self._store.remove(name)
        if not selected.has_native_core():
            self._report.notes.append(
                "the nodes will be slower, because the native core was not built; install g++, "
                f"delete {self._directory.programs}, and run this command again"
            )
        if not make_default(self._directory):
            self._report.notes.append(
                "other commands use another cluster by default; select this one with "
                f"MAILRAFT_CLUSTER={self._directory.path.resolve()}"
            )


def _parse_release(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:3]))
