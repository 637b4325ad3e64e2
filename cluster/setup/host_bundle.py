"""Assembles the manifest and the files of one host's bundle."""

from __future__ import annotations

import dataclasses
import hashlib
import ssl
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process import settings
from mailraft.cluster.setup import encryption, host_files, identities
from mailraft.cluster.setup.description import JMAP_PORT, Description
from mailraft.cluster.setup.directory import SetupDirectory
from mailraft.cluster.setup.host_plan import HostPlan
from mailraft.cluster.setup.installer import paths, submissions
from mailraft.cluster.setup.installer.manifest import FileEntry, Manifest, Service
from mailraft.cluster.setup.installer.postfix import combine_values
from mailraft.cluster.setup.process_settings import (
    POSTFIX_LISTENERS,
    RenderedProcess,
    render_processes,
)
from mailraft.cluster.setup.program import Program
from mailraft.common import file_status
from mailraft.gateway.postfix.role_addresses import is_on_host
from mailraft.wire.addresses import MailAddress, ascii_domain
from mailraft.wire.server.access import Role

# These extras consist of small wheels, so enabling their features needs no new build.
STANDARD_EXTRAS = frozenset(
    {"node", "gateway", "hook", "jmap", "oauth", "rspamd", "s3", "sso", "web"}
)
EXTRA_BY_SETTING = {"ldap": "ldap", "trace_address": "tracing"}
# The names of the libraries that bonsai needs differ between releases, and this depends on both.
_PACKAGES_BY_EXTRA = {"ldap": ("ldap-utils",)}
_FOR_ROOT, _FOR_ALL = (0o600, "root"), (0o644, "root")


@dataclass(frozen=True, slots=True)
class HostBundle:
    """The content of a bundle without the program. The serial number of its manifest is 0."""

    manifest: Manifest
    members: Mapping[str, bytes]


def list_extras(plans: Iterable[HostPlan], source: Path) -> set[str]:
    """Return the extras that the hosts need. Raises SettingsError if a setting is invalid."""
    names = {
        name for plan in plans for each in render_processes(plan, source) for name in each.values
    }
    return {
        *STANDARD_EXTRAS,
        *(EXTRA_BY_SETTING[name] for name in names & EXTRA_BY_SETTING.keys()),
    }


def assemble(
    plan: HostPlan, directory: SetupDirectory, program: Program, read_key: Callable[[Path], bytes]
) -> HostBundle:
    """Assemble a bundle. Raises SettingsError.

    `read_key` reads the certificates and keys of the cluster, which a dry run has not created.
    """
    description = plan.description
    files = _FileSet()
    files.add(paths.MAP_FILE, mapfile.format_map(plan.cluster_map).encode())
    _add_keys(files, plan, directory, read_key)
    serves_mail = not plan.host.witness
    uses_host_tls = serves_mail and description.is_tls_on_hosts
    if serves_mail and not uses_host_tls:
        certificate, key = _read_tls_files(description, directory)
        files.add(paths.TLS_CERTIFICATE, certificate)
        files.add(paths.TLS_KEY, key)
    processes = render_processes(plan, directory.description)
    services = [_add_process(files, each, directory) for each in processes]
    backup_store = plan.backup.store if plan.backup is not None else ""
    jmap_port = JMAP_PORT if description.jmap else 0
    system_files = host_files.system_files(
        backup_store=backup_store, jmap_port=jmap_port, routers=description.count_routers(plan.host)
    )
    system_files |= encryption.render_files(plan, services)
    if serves_mail:
        system_files |= host_files.render_postfix_drop_ins()
    for path, content in system_files.items():
        if serves_mail or not path.startswith("/etc/fail2ban/"):
            files.add(path, content, _FOR_ALL)
    manifest = Manifest(
        cluster_id=plan.cluster_map.cluster_id,
        serial=0,
        host=plan.name,
        address=plan.host.address,
        version=program.version,
        program_id=program.id,
        packages=tuple(
            name for each in program.extras for name in _PACKAGES_BY_EXTRA.get(each, ())
        ),
        files=tuple(files.entries.values()),
        services=tuple(services),
        tls_certificate=description.tls_certificate if uses_host_tls else "",
        tls_key=description.tls_key if uses_host_tls else "",
        backup_store="" if plan.backup is not None and plan.backup.is_bucket else backup_store,
        **(_build_postfix_fields(description) if serves_mail else {}),
    )
    return HostBundle(manifest, files.members)


class _FileSet:
    """The files of a bundle, by their path on the host."""

    def __init__(self) -> None:
        self.entries: dict[str, FileEntry] = {}
        self.members: dict[str, bytes] = {}

    def add(self, path: str, content: bytes, access: tuple[int, str] | None = None) -> None:
        """Add a file, which by default only root and the services of its directory can read."""
        mode, group = access or (0o640, paths.get_user(path))
        entry = FileEntry(path, mode, "root", group, hashlib.sha256(content).hexdigest())
        if self.entries.setdefault(path, entry) != entry:
            raise SettingsError(
                f"a setting refers to a file that would replace {path}", "rename that file"
            )
        self.members[entry.member] = content


def _add_keys(
    files: _FileSet, plan: HostPlan, directory: SetupDirectory, read_key: Callable[[Path], bytes]
) -> None:
    for each in identities.list_for_host(plan):
        target = paths.WEB_SETTINGS_DIRECTORY if each.role is Role.WEB else paths.SETTINGS_DIRECTORY
        files.add(f"{target}/log.key", read_key(directory.log_key))
        files.add(f"{target}/certs/ca.pem", read_key(directory.certs / "ca.pem"))
        for suffix in (".pem", ".key"):
            files.add(
                f"{target}/certs/{each.installed_name}{suffix}",
                read_key(directory.certs / f"{each.name}{suffix}"),
                _FOR_ROOT if each.is_for_root else None,
            )
    if plan.has_web:
        files.add(paths.WEB_KEY, read_key(directory.web_key))


def _add_process(files: _FileSet, process: RenderedProcess, directory: SetupDirectory) -> Service:
    for path, text in process.files.items():
        files.add(path, text.encode())
    service = process.service
    referenced = _read_referenced_files(
        process.referenced_paths, directory, Path(service.config).parent
    )
    for path, content in referenced.items():
        files.add(path, content)
    inputs = (*service.inputs, *referenced)
    if service.kind == "web":
        inputs += (paths.WEB_KEY,)
        loaded = settings.validate(settings.WebSettings, process.values, directory.description)
        for path, content in host_files.render_web_files(loaded.public_port).items():
            files.add(path, content, _FOR_ALL)
    return dataclasses.replace(service, inputs=inputs)


def _read_referenced_files(
    names: Sequence[Path], directory: SetupDirectory, installed_in: Path
) -> dict[str, bytes]:
    """Read the files and directories that settings name with relative paths."""
    contents = {}
    for name in names:
        source = directory.path / name
        if ".." in name.parts or not file_status.exists(source):
            raise SettingsError(
                f"a setting refers to {name}, which is not in {directory.path}",
                "put it there, or use its absolute path on the hosts",
            )
        for file in _list_files(source):
            target = f"{installed_in}/{file.relative_to(directory.path)}"
            contents[target] = _read_own_file(file, directory)
    return contents


def _list_files(path: Path) -> list[Path]:
    """Return a file, or the files below a directory. Unlike rglob, fail if one is unreadable."""
    if not file_status.is_directory(path):
        return [path]
    files = []
    for each in sorted(path.iterdir()):
        # A link to a directory could form a loop.
        if not (file_status.is_symlink(each) and file_status.is_directory(each)):
            files += _list_files(each)
    return files


def _read_own_file(path: Path, directory: SetupDirectory) -> bytes:
    """Read a file of the administrator, unless it is among the keys of the cluster."""
    private = (directory.certs.resolve(), directory.bundles.resolve())
    if any(path.resolve().is_relative_to(each) for each in private):
        raise SettingsError(
            f"a setting refers to {path}, but the cluster's keys must not be copied to other hosts",
            "keep your own files outside the directories certs and bundles",
        )
    return path.read_bytes()


def _read_tls_files(description: Description, directory: SetupDirectory) -> tuple[bytes, bytes]:
    certificate = directory.resolve(description.tls_certificate)
    key = directory.resolve(description.tls_key)
    contents = _read_own_file(certificate, directory), _read_own_file(key, directory)
    try:
        # The empty password prevents a prompt for an encrypted key, which no host could use.
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, key, password="")
    except ssl.SSLError as error:
        raise SettingsError(
            f"{certificate} and {key} are not a certificate and its unencrypted key in PEM "
            f"format: {error.reason or error}"
        ) from error
    return contents


def _has_fallback_postmaster(description: Description) -> bool:
    """Return whether the gateways can pass mail to the alarm address without any account."""
    address = description.alarm_address
    if not address or is_on_host(address, description.hostname):
        return False
    domain = ascii_domain(MailAddress.parse(address).domain)
    return domain not in map(ascii_domain, description.domains)


def _build_postfix_fields(description: Description) -> dict[str, Any]:
    main, master, overrides = host_files.postfix_settings(
        description.hostname,
        description.domains,
        lmtp=POSTFIX_LISTENERS["lmtp_address"],
        maps=POSTFIX_LISTENERS["postfix_maps_address"],
        sasl=POSTFIX_LISTENERS["postfix_sasl_address"],
        policy=POSTFIX_LISTENERS["postfix_policy_address"],
        recipient_delimiter=description.recipient_delimiter,
        keeps_root_mail=not _has_fallback_postmaster(description),
    )
    for name, value in description.postfix.items():
        table = overrides if "/" in name else main
        table[name] = combine_values(name, table.get(name, ""), value)
    if description.submissions:
        submissions.add_service(master, overrides)
    return {"postfix_main": main, "postfix_master": master, "postfix_overrides": overrides}
