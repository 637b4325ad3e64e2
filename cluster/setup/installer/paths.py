"""The standard locations and names on a host."""

USER = "mailraft"
LINK = "/opt/mailraft"
COMMAND_LINK = "/usr/local/bin/mailraft"
SETTINGS_DIRECTORY = "/etc/mailraft"
MAP_FILE = f"{SETTINGS_DIRECTORY}/map.json"
TLS_CERTIFICATE = f"{SETTINGS_DIRECTORY}/tls/fullchain.pem"
TLS_KEY = f"{SETTINGS_DIRECTORY}/tls/privkey.pem"
LOG_DIRECTORY = "/var/log/mailraft"
DATA_DIRECTORY = "/var/lib/mailraft"
TEMPORARY_DIRECTORY = "/var/tmp"  # noqa: S108  # The units set TMPDIR to it.
STATE_DIRECTORY = f"{DATA_DIRECTORY}/installer"
FAIL2BAN_DIRECTORY = "/etc/fail2ban"
UNIT_DIRECTORY = "/etc/systemd/system"
SURVEY_UNIT = "mailraft-volumes.service"
# The web process shares no file with the others, so that neither can read the other's keys.
WEB_USER = "mailraft-web"
WEB_SETTINGS_DIRECTORY = "/etc/mailraft-web"
WEB_LOG_DIRECTORY = "/var/log/mailraft-web"
WEB_KEY = f"{WEB_SETTINGS_DIRECTORY}/web.secret"
# These are the web process's copies, with the file from which each is made.
WEB_TLS_COPIES = {
    f"{WEB_SETTINGS_DIRECTORY}/tls/privkey.pem": TLS_KEY,
    f"{WEB_SETTINGS_DIRECTORY}/tls/fullchain.pem": TLS_CERTIFICATE,
}


def get_user(path: str) -> str:
    """Return the user and group of the services to which a file or directory belongs."""
    is_web = f"{path}/".startswith((f"{WEB_SETTINGS_DIRECTORY}/", f"{WEB_LOG_DIRECTORY}/"))
    return WEB_USER if is_web else USER
