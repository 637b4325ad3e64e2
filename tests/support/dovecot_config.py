"""The configuration of the private Dovecot instances that the compatibility tests start."""

from pathlib import Path

_COMMON = """\
base_dir = {directory}/run
state_dir = {directory}/state
log_path = /dev/stderr
listen = 127.0.0.1
protocols = imap
mail_fsync = never
first_valid_uid = 1
{settings}
namespace inbox {{
  inbox = yes
  separator = /
}}
passdb {{
  {passdb}
}}
userdb {{
  {userdb} = uid=mail gid=mail {home}
}}
service imap-login {{
  chroot =
  inet_listener imap {{
    port = {imap_port}
  }}
  inet_listener imaps {{
    port = {imaps_port}
  }}
}}
service anvil {{
  chroot =
}}
"""


def render_dovecot_config(
    directory: Path,
    settings: str,
    *,
    imap_port: int = 0,
    imaps_port: int = 0,
    home: str = "",
    passwd_file: Path | None = None,
) -> str:
    """Return a dovecot.conf for an instance on loopback that accepts any user and password.

    `settings` holds additional lines. A port of 0 disables that listener. With `passwd_file`, only
    the users in that file are accepted.
    """
    from_file = f"driver = passwd-file\n  args = {passwd_file}"
    return _COMMON.format(
        directory=directory,
        settings=settings,
        passdb=from_file if passwd_file else "driver = static\n  args = nopassword=y",
        userdb=f"{from_file}\n  default_fields" if passwd_file else "driver = static\n  args",
        home=home and f"home={home}",
        imap_port=imap_port,
        imaps_port=imaps_port,
    )
