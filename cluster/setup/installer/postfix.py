"""Adds mailraft to the configuration of Postfix, and keeps what the administrator has set.

A key is a main.cf parameter such as `myhostname`, a master.cf service such as `submission/inet`, or
an override such as `submission/inet/syslog_name`, as in postconf(1).
"""

from __future__ import annotations

import re

from . import submissions
from .context import Installation
from .errors import RefusedError
from .postfix_check import NO_GREETING

MAIN_CF, MASTER_CF = "/etc/postfix/main.cf", "/etc/postfix/master.cf"
# A `permit` in the administrator's restrictions would skip an entry at the end. The gateway's
# policies never permit anything, so they are safe at the start.
_PREPENDED = frozenset({"smtpd_recipient_restrictions", "smtpd_end_of_data_restrictions"})
# mailraft's entries are added to these lists. The administrator's tables are searched first.
_LISTS = _PREPENDED.union(
    {"virtual_mailbox_domains", "virtual_mailbox_maps", "smtpd_sender_login_maps"},
    {"virtual_alias_domains", "virtual_alias_maps"},
)
# mailraft does not work with other values of these. For the rest, the administrator's value wins.
_REQUIRED = frozenset(
    {"virtual_transport", "smtpd_sasl_type", "smtpd_sasl_path", "smtpd_sasl_auth_enable"}
)
# Most installations have these values anyway, but a package may generate others. They are spelled
# as Debian spells them, so that Debian's do not count as local edits.
BASIC_PARAMETERS = {
    "inet_interfaces": "all",
    "myorigin": "$myhostname",
    # The gateway sends its mail from the loopback address, without a login.
    "mynetworks": "127.0.0.0/8 [::ffff:127.0.0.0]/104 [::1]/128",
    "smtpd_relay_restrictions": (
        "permit_mynetworks permit_sasl_authenticated defer_unauth_destination"
    ),
    "smtpd_reject_unlisted_recipient": "yes",
    "default_transport": "smtp",
    "smtputf8_enable": "yes",
}
# A bundle's alias_maps begin like this, so that the administrator's /etc/aliases takes precedence.
ALIAS_MAPS_PREFIX = "$alias_database, inline:"
_OUTGOING_TLS = "smtp_tls_security_level"
_DEBIAN_PLACEHOLDER = "ssl-cert-snakeoil"
# The postconf option for a key, by the number of slashes in it.
_OPTIONS = ("-", "-M", "-P")
_SEPARATOR = r"[\s,]"


def combine_values(key: str, standard: str, custom: str) -> str:
    """Return a bundle's value for a parameter that the description sets to `custom`.

    A list keeps the `standard` entries, without which Postfix would not consult the gateway.
    """
    custom = " ".join(custom.split())  # postconf reports values in this form.
    if key not in _LISTS:
        return custom
    missing = [each for each in _split(standard) if _remove(custom, each) == custom]
    return _add(key, custom, missing)


class PostfixPlan:
    """The changes that connect Postfix to the gateway. Creating a plan changes nothing."""

    def __init__(self, run: Installation) -> None:
        self._run = run
        self._current = self._read_settings()
        self._is_new = run.state.postfix_is_new or not self._current
        self._previous = {} if self._is_new else run.state.postfix
        self._packaged = {} if self._is_new else run.state.postfix_packaged
        self._notes: list[str] = []
        self.changes: dict[str, str] = {}
        self.conflicts: list[str] = []
        manifest = run.manifest
        self._wanted = {**manifest.postfix_main, **manifest.postfix_overrides}
        self._services = dict(manifest.postfix_master)
        self._yield_port_465()
        for key in self._current:
            # A service of a Dovecot installation often overrides the SASL socket.
            service, _, name = key.rpartition("/")
            if service and name in _REQUIRED and name in manifest.postfix_main:
                self._wanted.setdefault(key, manifest.postfix_main[name])
        for key, line in self._services.items():
            if key not in self._current:
                self.changes[key] = line
        for key, value in self._wanted.items():
            if key in _LISTS:
                self._plan_list(key, value)
            else:
                self._plan_value(key, value)
        self.removals: list[str] = []
        for key, value in self._previous.items():
            is_wanted = key in self._wanted or key in self._services
            if not is_wanted and self._current.get(key) == value:
                if key not in self._packaged:
                    self.removals.append(key)
                elif self._packaged[key] != value:
                    self.changes[key] = self._packaged[key]
        self._plan_port_465()
        self._plan_local_domains()
        if self._current.get("inet_interfaces") in ("loopback-only", "localhost", "127.0.0.1"):
            self._notes.append("Postfix accepts no mail from other hosts: see its inet_interfaces")

    @property
    def is_installed(self) -> bool:
        """Whether the host had Postfix when this plan was made."""
        return bool(self._current)

    def check(self) -> None:
        """Let Postfix check a copy of its files with these changes. Raises RefusedError."""
        if not self.is_installed or not (commands := self._build_commands()):
            return
        host = self._run.host
        restrictions = [
            value for key, value in self.changes.items() if key.endswith("_restrictions")
        ]
        problems = host.check_postfix(commands, restrictions)
        # The installer does not answer for the administrator's mistakes, unless they stop all mail.
        existing = set(host.check_postfix({}, ())) if problems else set()
        if new := [each for each in problems if each not in existing or NO_GREETING in problems]:
            raise RefusedError(
                "\n  ".join(
                    ["Postfix rejects the configuration that the bundle results in:", *new]
                ),
                "correct the table postfix in setup.toml or this host's own settings; Postfix was "
                "not changed, and no service was restarted",
            )
        for problem in problems:
            self._run.note(f"Postfix reports a problem in this host's own settings: {problem}")

    def apply(self) -> None:
        run = self._run
        for note in self._notes:
            run.note(note)
        if self._is_new and not run.state.postfix_packaged:
            self._record_packaged_values()
        for key, value in self.changes.items():
            was = f" (was: {self._current[key]})" if self._current.get(key) else ""
            run.announce(f"set {key} = {value} in Postfix{was}")
        for key in self.removals:
            run.announce(f"unset {key} in Postfix")
        if (commands := self._build_commands()) and not run.options.dry_run:
            if not self._is_new:
                run.back_up(MAIN_CF)
                run.back_up(MASTER_CF)
            if submissions.SERVICE in self.changes:
                self._record_new_submissions()
            for option, arguments in commands.items():
                run.host.run("postconf", option, *arguments)
        run.state.postfix = dict(self._wanted)
        if submissions.SERVICE in self._services and not run.options.dry_run:
            # With the exact entry on record, the installer of 0.6.0 removes it in a downgrade.
            entry = run.host.run("postconf", "-M", submissions.SERVICE)
            run.state.postfix[submissions.SERVICE] = entry.strip()
        run.state.postfix_is_new = False
        run.save_state()

    def _record_new_submissions(self) -> None:
        """Keep a resumed run from taking the new service for the administrator's."""
        recorded = self._run.state.postfix
        recorded[submissions.SERVICE] = self.changes[submissions.SERVICE]
        for key, source in submissions.map_shared_keys(recorded).items():
            recorded[key] = recorded[source]
        self._run.save_state()

    def _yield_port_465(self) -> None:
        """Leave port 465 to the administrator's own service, or to another program."""
        if submissions.SERVICE not in self._services:
            return
        existing = submissions.find_service(self._current)
        if existing == submissions.SERVICE and existing in self._run.state.postfix:
            return
        if existing:
            self._notes.append(f"Postfix keeps its own service {existing} on port 465")
        elif self._run.host.is_port_in_use(f"[::]:{submissions.PORT}"):
            # master(8) exits if it cannot bind one of its ports, which would stop all mail.
            self._notes.append(
                "Postfix does not serve port 465, because another program listens on it; unless "
                "that program accepts submissions, run `mailraft setup` with "
                "`--set submissions=false`, so that mail clients are not directed to it"
            )
        else:
            return
        del self._services[submissions.SERVICE]
        sources = submissions.map_shared_keys(self._wanted)
        derived = {key: self._wanted[source] for key, source in sources.items()}
        derived |= submissions.OWN_OVERRIDES
        for key in [each for each in self._wanted if each.startswith(f"{submissions.SERVICE}/")]:
            # The description can set overrides for the administrator's service of the same name.
            is_explicit = key in self._previous or self._wanted[key] != derived.get(key)
            if existing != submissions.SERVICE or not is_explicit:
                del self._wanted[key]

    def _plan_port_465(self) -> None:
        """Give a new service on port 465 the local edits of port 587, or remove an obsolete one."""
        service = submissions.SERVICE
        if service in self.changes and submissions.STARTTLS_SERVICE in self._current:
            entry = self._current[submissions.STARTTLS_SERVICE]
            self.changes[service] = submissions.derive_entry(entry)
            for key, source in submissions.map_shared_keys(self._current).items():
                if self._wanted.get(key) not in (None, self._wanted.get(source)):
                    continue  # The description has a value for this port alone.
                self.changes.pop(key, None)
                if source in self.changes:
                    self.changes[key] = self.changes[source]
                elif source in self.removals:
                    self.removals.append(key)
        is_obsolete = service in self._previous and service not in self._services
        # Without its overrides, the service would speak plain SMTP on that port.
        if is_obsolete and service in self._current and service not in self.removals:
            self.removals.append(service)

    def _build_commands(self) -> dict[str, list[str]]:
        """Return the arguments of postconf that make the changes, by their option."""
        commands: dict[str, list[str]] = {}
        # A service precedes its overrides in `changes`, and so its command comes first.
        for key, value in self.changes.items():
            commands.setdefault(f"{_OPTIONS[key.count('/')]}e", []).append(f"{key}={value}")
        for key in self.removals:
            commands.setdefault(f"{_OPTIONS[key.count('/')]}X", []).append(key)
        return commands

    def _record_packaged_values(self) -> None:
        """Record main.cf before the first change, so that a resumed run does not record its own."""
        values = {key: value for key, value in self._current.items() if "/" not in key}
        if "mydestination" in self.changes:  # The package may have listed a mail domain there.
            values["mydestination"] = self.changes["mydestination"]
        self._run.state.postfix_packaged = values
        self._run.save_state()

    def _read_settings(self) -> dict[str, str]:
        """Return the explicit settings, or nothing if Postfix is not installed."""
        host = self._run.host
        if host.read(MAIN_CF) is None or host.try_run("postconf", "-d", "biff").returncode == 127:
            return {}
        settings = {}
        for line in (host.run("postconf", "-n") + host.run("postconf", "-P")).splitlines():
            key, _, value = line.partition("=")
            settings[key.strip()] = value.strip()
        for line in host.run("postconf", "-M").splitlines():
            settings["/".join(line.split()[:2])] = line
        return settings

    def _plan_value(self, key: str, wanted: str) -> None:
        current = self._current.get(key)
        previous = self._previous.get(key, self._packaged.get(key))
        if current is None and self._keeps_default(key, wanted):
            return
        # An empty level is the default of Postfix, whereas `none` is a decision against TLS.
        if current is None or (key == _OUTGOING_TLS and not current and wanted):
            current = self._get_default_in_use(key)
        if current == wanted:
            return
        if current in (None, previous) or self._is_new or _DEBIAN_PLACEHOLDER in str(current):
            self.changes[key] = wanted
        elif wanted != previous and self._is_required(key):
            self._plan_conflict(key, str(current), wanted)
        else:
            self._notes.append(f"Postfix keeps its {key} = {current} (the bundle has: {wanted})")

    def _keeps_default(self, key: str, wanted: str) -> bool:
        """Return whether to leave a parameter unset in a Postfix that the administrator set up.

        The defaults of that Postfix decide who may relay, and where the mail of local users goes.
        """
        is_standard = wanted == BASIC_PARAMETERS.get(key) or wanted.startswith(ALIAS_MAPS_PREFIX)
        return is_standard and not self._is_new and not self._packaged

    def _get_default_in_use(self, key: str) -> str | None:
        """Return the default of an unset parameter if the administrator's settings rely on it."""
        # Any level would override this obsolete parameter, which makes TLS mandatory.
        if key == _OUTGOING_TLS and self._current.get("smtp_enforce_tls", "").lower() == "yes":
            return "encrypt"
        if key == "virtual_transport" and self._list_other_tables("virtual_mailbox_maps"):
            return "virtual"
        if key == "smtpd_tls_key_file":
            name = "smtpd_tls_cert_file"
            if name in self._current.keys() - self.changes.keys() and (
                self._current[name] != self._wanted.get(name)
            ):
                return f"${name}"
        return None

    def _is_required(self, key: str) -> bool:
        if key == "mailbox_size_limit" and self._current[key].isdecimal():
            # local(8) refuses to start if this limit is below the message size limit.
            name = "message_size_limit"
            return name in self.changes and 0 < int(self._current[key]) < int(self.changes[name])
        return key.rpartition("/")[2] in _REQUIRED

    def _plan_conflict(self, key: str, current: str, wanted: str) -> None:
        if self._run.options.on_conflict == "replace":
            self.changes[key] = wanted
        elif self._run.options.on_conflict == "keep":
            self._notes.append(f"Postfix keeps its {key} = {current} (mailraft needs: {wanted})")
        else:
            self.conflicts.append(f"Postfix has {key} = {current}, but mailraft needs: {wanted}")

    def _plan_list(self, key: str, value: str) -> None:
        current = self._current.get(key)
        wanted, previous = _split(value), _split(self._previous.get(key, ""))
        if current == value:
            return
        if current is not None and current == self._previous.get(key):
            self.changes[key] = value
            return
        # The order of restrictions decides who may send mail, so two lists are never interleaved.
        if key in _PREPENDED and current and len(wanted) > 1 and wanted != previous:
            self._plan_conflict(key, current, value)
            return
        # While a list of domains is unset, Postfix searches the corresponding lookup tables.
        default = self._list_other_tables(key.replace("_domains", "_maps"))
        result = default if current is None else current
        for entry in previous:
            if entry not in wanted:
                result = _remove(result, entry)
        missing = [each for each in wanted if _remove(result, each) == result]
        added = [each for each in missing if current is None or each not in previous]
        for entry in missing:
            if entry not in added:
                self._notes.append(f"{entry} was removed from Postfix's {key}, and stays removed")
        result = _add(key, result, added)
        if result != current:
            self.changes[key] = result

    def _list_other_tables(self, key: str) -> str:
        """Return the entries of a list that are not mailraft's."""
        tables = self._current.get(key, "")
        for entry in _split(self._wanted.get(key, "")):
            tables = _remove(tables, entry)
        return tables

    def _plan_local_domains(self) -> None:
        """Remove the mail domains from mydestination, which takes precedence over virtual ones."""
        key = "mydestination"
        planned = {**self._current, **self.changes}
        current = planned.get(key, "$myhostname, localhost.$mydomain, localhost")
        domains = _split(self._wanted.get("virtual_mailbox_domains", ""))
        hostname = planned.get("myhostname", "")
        variables = {
            "myhostname": hostname,
            "mydomain": planned.get("mydomain", hostname.partition(".")[2]),
        }
        result = current
        for entry in domains:
            result = _remove(result, entry)
        for name, value in variables.items():
            if value.lower() in domains:
                result = _remove(_remove(result, f"${name}"), f"${{{name}}}")
        if result != current:
            if self._is_new:
                self.changes[key] = result
            else:
                self._plan_conflict(key, current, result)


def _split(value: str) -> list[str]:
    return [each.strip() for each in value.split(",") if each.strip()]


def _add(key: str, value: str, entries: list[str]) -> str:
    parts = [*entries, value] if key in _PREPENDED else [value, *entries]
    return ", ".join(filter(None, parts))


def _remove(value: str, entry: str) -> str:
    """Remove an entry from a Postfix list without reformatting the other entries."""
    words = f"{_SEPARATOR}+".join(map(re.escape, entry.split()))
    result, count = re.subn(
        rf"(?:^|{_SEPARATOR}+){words}(?={_SEPARATOR}|$)", "", value, flags=re.IGNORECASE
    )
    return result.strip(", \t") if count else value
