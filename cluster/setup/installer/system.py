"""Installs the Debian packages, the users and the directories that mailraft needs."""

from __future__ import annotations

from pathlib import PurePosixPath

from .context import Installation
from .host import Host, make_directory, sync_directory
from .paths import (
    DATA_DIRECTORY,
    LOG_DIRECTORY,
    SETTINGS_DIRECTORY,
    TLS_KEY,
    USER,
    WEB_LOG_DIRECTORY,
    WEB_SETTINGS_DIRECTORY,
    WEB_TLS_COPIES,
    WEB_USER,
    get_user,
)

_PACKAGES = ("logrotate",)
# fail2ban needs the last two to read the journal and to ban an address.
_MAIL_PACKAGES = ("postfix", "fail2ban", "python3-systemd", "nftables")
_APT = ("apt-get", "-o", "DPkg::Lock::Timeout=300")
# --no-remove prevents Postfix from replacing another mail server without notice.
_INSTALL = (*_APT, "install", "--yes", "--no-install-recommends", "--no-remove")


def install_packages(run: Installation, build_packages: tuple[str, ...] = ()) -> None:
    """Install the missing packages. Packages that are already installed are not upgraded."""
    host, manifest = run.host, run.manifest
    wanted = [*_PACKAGES, *manifest.packages, *build_packages]
    if manifest.postfix_main and not run.options.storage_only:
        wanted += _MAIL_PACKAGES
    listing = host.run("dpkg-query", "--show", "--showformat=${Package} ${db:Status-Status}\\n")
    missing = [each for each in wanted if f"{each} installed" not in listing.splitlines()]
    if not missing or not run.announce(f"install the Debian packages {' '.join(missing)}"):
        return
    if "postfix" in missing and host.read("/etc/postfix/main.cf") is None:
        run.state.postfix_is_new = True
        run.save_state()
        host.run(
            "debconf-set-selections",
            stdin="postfix postfix/main_mailer_type select Internet Site\n"
            f"postfix postfix/mailname string {manifest.postfix_main['myhostname']}\n",
        )
    # If one of the preparations fails, the installation fails with a better message or does not
    # need it.
    host.try_run("dpkg", "--configure", "--pending")
    host.try_run(*_APT, "update")
    _repair_interrupted_packages(host)
    host.run(*_INSTALL, *missing)


def _repair_interrupted_packages(host: Host) -> None:
    """Add the dependencies of unpacked packages, and unpack half-installed packages again."""
    listing = host.run("dpkg-query", "--show", "--showformat=${binary:Package} ${Status}\\n")
    damaged = [each.split()[0] for each in listing.splitlines() if " reinstreq " in each]
    if damaged or " unpacked\n" in listing:
        host.try_run(*_INSTALL, "--fix-broken")
    if damaged:
        host.try_run(*_INSTALL, "--reinstall", *damaged)


def create_users(run: Installation) -> None:
    options = ("--system", "--user-group", "--no-create-home", "--shell=/usr/sbin/nologin")
    for user in (USER, WEB_USER) if run.manifest.has_web else (USER,):
        if not run.host.has_user(user) and run.announce(f"create the user {user}"):
            run.host.run("useradd", *options, user)


def create_directories(run: Installation) -> None:
    """Create the missing directories. The permissions of existing ones are not changed."""
    manifest = run.manifest
    copies = (TLS_KEY, *(WEB_TLS_COPIES if manifest.has_web else ()))
    settings = {
        str(parent)
        for path in (*copies, *(each.path for each in manifest.files))
        for parent in PurePosixPath(path).parents
        if parent.is_relative_to(SETTINGS_DIRECTORY)
        or parent.is_relative_to(WEB_SETTINGS_DIRECTORY)
    }
    # systemd would create the data directories too, but the settings are checked before that.
    writable = [f"{DATA_DIRECTORY}/node-{each.node}" for each in manifest.services if each.node]
    writable += filter(None, (LOG_DIRECTORY, manifest.backup_store))
    writable += [WEB_LOG_DIRECTORY] if manifest.has_web else []
    directories = [(each, 0o750, "root") for each in sorted(settings)]
    for path, mode, owner in directories + [(each, 0o700, get_user(each)) for each in writable]:
        target = run.host.path(path)
        if not target.exists() and run.announce(f"create the directory {path}"):
            # The rename ensures that an interrupted run leaves no directory with the wrong owner.
            temporary = target.with_name(f".{target.name}.mailraft-tmp")
            make_directory(temporary)
            run.host.set_permissions(temporary, mode, owner, get_user(path))
            temporary.rename(target)
            sync_directory(target.parent)
    store = manifest.backup_store
    is_checked = store and not run.options.dry_run
    if is_checked and run.host.try_run("test", "-w", store, user=USER).returncode:
        run.note(f"backups will fail until the user {USER} can write to {store}")
