"""Renders the settings of a host's other software: systemd, Postfix, fail2ban and logrotate."""

from __future__ import annotations

import re
from collections.abc import Sequence
from importlib import resources

from mailraft.accounts.addresses import resolver
from mailraft.cluster.setup.installer.paths import TLS_CERTIFICATE, TLS_KEY, UNIT_DIRECTORY
from mailraft.cluster.setup.installer.postfix import ALIAS_MAPS_PREFIX, BASIC_PARAMETERS
from mailraft.gateway.auth import sasl as sasl_limits
from mailraft.gateway.postfix.role_addresses import ROLE_NAMES
from mailraft.objects.s3 import SCHEME
from mailraft.wire.addresses import ascii_domain
from mailraft.wire.submissions import LIMIT_POLICY_CONTEXT

MESSAGE_SIZE_LIMIT = 50_000_000
# Postfix counts a nested alias again for each alias that refers to it, and mailraft only once.
_ALIAS_TARGETS_MAX = resolver.TARGETS_MAX * resolver.DEPTH_MAX
# With lower values, Postfix would refuse tokens and aliases that the gateway accepts.
POSTFIX_LIMITS = {
    "line_length_limit": sasl_limits.LINE_MAX_BYTES,  # A client may send its token with AUTH.
    "smtpd_sasl_response_limit": sasl_limits.RESPONSE_MAX_BYTES,
    "virtual_alias_expansion_limit": _ALIAS_TARGETS_MAX,
    "duplicate_filter_limit": _ALIAS_TARGETS_MAX,
}
# smtpd(8) exits if it cannot reach the gateway for a login, and its port is silent for this long.
POSTFIX_THROTTLE_S = 2
# Debian 12 runs Postfix in the second of these units.
_POSTFIX_UNITS = ("postfix.service", "postfix@-.service")


def format_limit_restriction(endpoint: str) -> str:
    """Return the restriction with which Postfix applies the sending limits of a policy server."""
    # The installer splits lists at commas, so a space separates the attribute.
    return f"check_policy_service {{ {endpoint} policy_context={LIMIT_POLICY_CONTEXT} }}"


def _format_alias_maps(domain: str, *, keeps_root_mail: bool) -> str:
    """Return the tables that pass the role addresses at the host's name to a postmaster."""
    postmaster = f"postmaster@{ascii_domain(domain)}"
    targets = dict.fromkeys(ROLE_NAMES, "root")
    targets["root"] = f"root,{postmaster}" if keeps_root_mail else postmaster
    entries = ", ".join(f"{{{name}={target}}}" for name, target in targets.items())
    return f"{ALIAS_MAPS_PREFIX}{{{entries}}}"


def postfix_settings(
    hostname: str,
    domains: Sequence[str],
    *,
    lmtp: str,
    maps: str,
    sasl: str,
    policy: str,
    recipient_delimiter: str = "+",
    keeps_root_mail: bool = True,
) -> tuple[dict[str, str], dict[str, str], dict[str, str]]:
    """Return the main.cf parameters, the master.cf services and the overrides of those services.

    The gateway's listeners must be TCP addresses, because Debian runs Postfix in a chroot from
    which a Unix socket under /run cannot be reached. With `keeps_root_mail`, the host keeps a copy
    of the mail for root, which would otherwise be lost while the cluster has no postmaster.
    """
    main = {
        "myhostname": hostname,
        **BASIC_PARAMETERS,
        "alias_maps": _format_alias_maps(domains[0], keeps_root_mail=keeps_root_mail),
        "recipient_delimiter": recipient_delimiter,
        "message_size_limit": str(MESSAGE_SIZE_LIMIT),
        "mailbox_size_limit": "0",
        # Otherwise a dot after a bare line feed ends a message, which allows SMTP smuggling.
        "smtpd_forbid_bare_newline": "normalize",
        # A bounce then appears in the thread of the message that has failed.
        "enable_threaded_bounces": "yes",
        **{name: str(value) for name, value in POSTFIX_LIMITS.items()},
        # The installer removes the domains that are named here from mydestination.
        "virtual_mailbox_domains": ", ".join([*domains, f"socketmap:inet:{maps}:domains"]),
        "virtual_alias_domains": "",
        "virtual_transport": f"lmtp:inet:{lmtp}",
        "lmtp_send_xforward_command": "yes",
        "virtual_mailbox_maps": f"socketmap:inet:{maps}:mailboxes",
        "virtual_alias_maps": f"socketmap:inet:{maps}:aliases",
        "smtpd_sender_login_maps": f"socketmap:inet:{maps}:senders",
        "smtpd_recipient_restrictions": f"check_policy_service inet:{policy}",
        "smtpd_end_of_data_restrictions": format_limit_restriction(f"inet:{policy}"),
        # The default tells senders of a configuration problem whenever the gateway is down.
        "smtpd_policy_service_default_action": "451 4.3.2 Service temporarily unavailable",
        "service_throttle_time": f"{POSTFIX_THROTTLE_S}s",
        "smtpd_sasl_type": "dovecot",
        "smtpd_sasl_path": f"inet:{sasl}",
        "smtp_tls_security_level": "may",
        "smtpd_tls_security_level": "may",
        "smtpd_tls_cert_file": TLS_CERTIFICATE,
        "smtpd_tls_key_file": TLS_KEY,
    }
    submission = {
        "syslog_name": "postfix/submission",
        "smtpd_tls_security_level": "encrypt",
        "smtpd_sasl_auth_enable": "yes",
        "smtpd_sender_restrictions": "reject_sender_login_mismatch",
        "smtpd_relay_restrictions": "permit_sasl_authenticated,reject",
    }
    master = {"submission/inet": "submission inet n - y - - smtpd"}
    return main, master, {f"submission/inet/{name}": value for name, value in submission.items()}


def system_files(*, backup_store: str, jmap_port: int = 0, routers: int = 1) -> dict[str, bytes]:
    """Return the systemd units and the files for fail2ban and logrotate, by their absolute path.

    The unit of `backup stream` is included only if `backup_store` is not empty.
    """
    units = {
        name: read_template(name)
        for name in (
            "mailraft-node@.service",
            "mailraft-router.service",
            "mailraft-gateway.service",
            "mailraft-retry@.service",
        )
    }
    numbered_kinds = ["gateway", "router"] if routers > 1 else ["gateway"]
    for kind in numbered_kinds:
        units[f"mailraft-{kind}@.service"] = (
            units[f"mailraft-{kind}.service"]
            .replace(f"/etc/mailraft/{kind}.", f"/etc/mailraft/{kind}-%i.")
            .replace(f"Description=mailraft {kind}", f"Description=mailraft {kind} %i")
        )
    if backup_store:
        template = read_template("mailraft-backup.service")
        if backup_store.startswith(SCHEME):
            template = re.sub(r"(?m)^\w+=@STORE@\n", "", template)
        units["mailraft-backup.service"] = template.replace("@STORE@", backup_store)
    files = {f"{UNIT_DIRECTORY}/{name}": text for name, text in units.items()}
    files["/etc/logrotate.d/mailraft"] = read_template("logrotate.conf")
    # Without JMAP, its port may belong to another service of the host.
    jail = read_template("jail.conf").replace("@JMAP_PORT@", f",{jmap_port}" if jmap_port else "")
    files["/etc/fail2ban/jail.d/mailraft.conf"] = jail
    files["/etc/fail2ban/filter.d/mailraft.conf"] = (
        resources.files("mailraft.gateway").joinpath("maillog/fail2ban.conf").read_text("utf-8")
    )
    return {path: text.encode() for path, text in files.items()}


def render_postfix_drop_ins() -> dict[str, bytes]:
    """Return the drop-ins with which Postfix waits for its queue, by their absolute path."""
    content = read_template("postfix.conf").encode()
    return {f"{UNIT_DIRECTORY}/{unit}.d/mailraft.conf": content for unit in _POSTFIX_UNITS}


def render_web_files(public_port: int) -> dict[str, bytes]:
    """Return the unit, the jail and the log rotation of the web process, by their absolute path."""
    jail = read_template("jail-web.conf").replace("@PORT@", str(public_port))
    rotation = read_template("logrotate.conf").replace("mailraft", "mailraft-web")
    return {
        f"{UNIT_DIRECTORY}/mailraft-web.service": read_template("mailraft-web.service").encode(),
        "/etc/fail2ban/jail.d/mailraft-web.conf": jail.encode(),
        "/etc/logrotate.d/mailraft-web": rotation.encode(),
    }


def read_template(name: str) -> str:
    return resources.files("mailraft.cluster.setup").joinpath("templates", name).read_text("utf-8")
