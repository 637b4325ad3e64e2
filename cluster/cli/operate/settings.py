"""The `mailraft settings` commands, for the cluster-wide settings that the meta group stores."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from mailraft.cluster.cli import describe
from mailraft.cluster.cli.quantities import parse_size_with_warning
from mailraft.cluster.cli.session import CommandSession, DryRunOption, admin_command
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.quantities import parse_duration_ms
from mailraft.node.cold import settings as cold_settings
from mailraft.node.common.leader_zones import describe_unknown_zones
from mailraft.node.mailstore.rules import UNDELETE_WINDOW_DEFAULT_MS
from mailraft.v1 import admin_pb2
from mailraft.wire import election_timeout, feature_levels, limits, submissions

app = typer.Typer(
    help="Cluster-wide settings: get, set.", no_args_is_help=True, rich_markup_mode=None
)

SettingValue = int | list[str]


@dataclass(frozen=True, slots=True)
class ClusterSetting:
    """A field of mailraft.v1.Settings, with the functions that format and parse its value."""

    field: str
    description: str
    format: Callable[[Any], str]
    parse: Callable[[str], SettingValue]
    default: int = 0  # This value applies while the field is 0.
    zero_word: str = ""  # Without a default, this word says what 0 means.

    @property
    def name(self) -> str:
        return self.field.removesuffix("_ms")

    def read(self, settings: admin_pb2.Settings) -> SettingValue:
        """Return the stored value, in a form that JSON can represent."""
        value = getattr(settings, self.field)
        return value if isinstance(value, int) else list(value)

    def write(self, settings: admin_pb2.Settings, value: SettingValue) -> None:
        """Replace the stored value. Raises ValueError if a number is out of range."""
        if isinstance(value, int):
            setattr(settings, self.field, value)
        else:
            getattr(settings, self.field)[:] = value

    def format_effective(self, value: SettingValue) -> str:
        """Format the value that applies, in a form that `parse_typed` accepts."""
        if not value and self.zero_word:
            return self.zero_word
        return self.format(value or self.default)

    def parse_typed(self, text: str) -> SettingValue:
        """Parse a value, or a word that stands for 0. Raises ValueError."""
        word = text.strip().lower()
        if word and word == ("default" if self.default else self.zero_word):
            return 0
        return self.parse(text.strip())


def _parse_number(text: str) -> int:
    if not text.isdecimal():
        raise ValueError("expected a number in digits only")
    return int(text)


def _format_size(value: int) -> str:
    """Format a size exactly, so that `settings set` accepts the result."""
    for unit, shift in (("T", 40), ("G", 30), ("M", 20), ("K", 10)):
        if value and value % (1 << shift) == 0:
            return f"{value >> shift}{unit}"
    return str(value)


def _format_duration(value: int) -> str:
    return describe.format_duration(value)


def _build_enum_converters(
    enum: str, prefix: str
) -> tuple[Callable[[int], str], Callable[[str], int]]:
    """Return the formatter and parser for an API enum, which use its value names in lower case."""

    def format_value(value: int) -> str:
        from mailraft.v1 import common_pb2

        name: str = getattr(common_pb2, enum).Name(value)
        return name.removeprefix(prefix).lower()

    def parse_value(text: str) -> int:
        from mailraft.v1 import common_pb2

        levels = getattr(common_pb2, enum)
        known = [format_value(each) for each in levels.values() if each]
        if text.lower() not in known:
            raise ValueError(f"expected one of {', '.join(known)}")
        value: int = levels.Value(prefix + text.upper())
        return value

    return format_value, parse_value


def _format_flag(value: int) -> str:
    return "yes" if value else "no"


def _parse_flag(text: str) -> int:
    if text.lower() in ("yes", "true", "on"):
        return True
    if text.lower() in ("no", "false", "off"):
        return False
    raise ValueError("expected yes or no")


def _format_zones(zones: Sequence[str]) -> str:
    return ",".join(zones) if zones else "none"


def _parse_zones(text: str) -> list[str]:
    if text.lower() in ("", "none"):
        return []
    zones = [each.strip() for each in text.split(",")]
    if not all(zones):
        raise ValueError("expected zones that are separated by commas, or none")
    return zones


# The settings that this version implements. mailraft.v1.Settings declares more.
SETTINGS = (
    ClusterSetting("replicas_per_shard", "voters per shard: 1, 3, 5 or 7", str, _parse_number),
    ClusterSetting(
        "concurrent_moves", "maximum concurrent replica moves, 1 to 64", str, _parse_number
    ),
    ClusterSetting(
        "replace_after_ms",
        "downtime before a node is replaced",
        _format_duration,
        parse_duration_ms,
        zero_word="never",
    ),
    ClusterSetting(
        "leader_zones", "zones whose nodes lead the shards", _format_zones, _parse_zones
    ),
    ClusterSetting(
        "election_timeout_ms",
        "silence of a leader before an election",
        _format_duration,
        parse_duration_ms,
        default=election_timeout.DEFAULT_MS,
    ),
    ClusterSetting(
        "auto_split", "whether shards split and move automatically", _format_flag, _parse_flag
    ),
    ClusterSetting(
        "split_bytes",
        "size at which a shard is split",
        _format_size,
        parse_size_with_warning,
        default=limits.DEFAULT_SPLIT_BYTES,
    ),
    ClusterSetting(
        "split_writes_per_s",
        "write rate at which a shard is split",
        str,
        _parse_number,
        default=limits.DEFAULT_SPLIT_WRITES_PER_S,
    ),
    ClusterSetting(
        "purge_when_full",
        "whether a full disk purges expunged mail",
        _format_flag,
        _parse_flag,
    ),
    ClusterSetting(
        "undelete_window_ms",
        "how long expunged mail can be undeleted",
        _format_duration,
        parse_duration_ms,
        default=UNDELETE_WINDOW_DEFAULT_MS,
    ),
    ClusterSetting(
        "trash_expunge_after_ms",
        "time in Trash until mail is expunged",
        _format_duration,
        parse_duration_ms,
        zero_word="never",
    ),
    ClusterSetting(
        "junk_expunge_after_ms",
        "time in Junk until mail is expunged",
        _format_duration,
        parse_duration_ms,
        zero_word="never",
    ),
    ClusterSetting(
        "default_consistency",
        "default consistency level of reads",
        *_build_enum_converters("Consistency", "CONSISTENCY_"),
    ),
    ClusterSetting(
        "default_ack",
        "default acknowledgement level of writes",
        *_build_enum_converters("AckLevel", "ACK_LEVEL_"),
    ),
    ClusterSetting(
        "allow_accepted",
        "whether writes may use the ack level accepted",
        _format_flag,
        _parse_flag,
    ),
    ClusterSetting(
        "default_max_bytes",
        "storage quota of new accounts",
        _format_size,
        parse_size_with_warning,
        zero_word="none",
    ),
    ClusterSetting(
        "default_max_messages",
        "message quota of new accounts",
        str,
        _parse_number,
        zero_word="none",
    ),
    ClusterSetting(
        "send_recipients_per_hour",
        "hourly sending limit of an account",
        str,
        _parse_number,
        default=submissions.DEFAULT_RECIPIENTS_PER_HOUR,
    ),
    ClusterSetting(
        "send_recipients_per_day",
        "daily sending limit of an account",
        str,
        _parse_number,
        default=submissions.DEFAULT_RECIPIENTS_PER_DAY,
    ),
    ClusterSetting(
        "send_limits_all_mail",
        "whether sending limits bind SMTP and Sieve",
        _format_flag,
        _parse_flag,
    ),
    ClusterSetting(
        "cold_after_ms",
        "age at which bodies move to the bucket",
        _format_duration,
        parse_duration_ms,
        zero_word="never",
    ),
    ClusterSetting(
        "cold_recall", "whether cold bodies are brought back", _format_flag, _parse_flag
    ),
    ClusterSetting(
        "cold_grace_ms",
        "how long an unused pack is kept",
        _format_duration,
        parse_duration_ms,
        default=cold_settings.GRACE_MS_DEFAULT,
    ),
    ClusterSetting(
        "cold_repack_after_ms",
        "how long a pack may contain deleted mail",
        _format_duration,
        parse_duration_ms,
        default=cold_settings.REPACK_AFTER_MS_DEFAULT,
    ),
    ClusterSetting(
        "cold_pack_bytes",
        "target size of a pack",
        _format_size,
        parse_size_with_warning,
        default=cold_settings.PACK_BYTES_DEFAULT,
    ),
    ClusterSetting(
        "cold_pack_wait_ms",
        "how long bodies wait for a full pack",
        _format_duration,
        parse_duration_ms,
        default=cold_settings.PACK_WAIT_MS_DEFAULT,
    ),
)


@app.command("get")
@admin_command
async def get(
    session: CommandSession,
    name: Annotated[str, typer.Argument(help="Show only the value of this setting.")] = "",
) -> None:
    """Show the cluster-wide settings.

    The table has the values that apply. JSON has the stored ones, in which 0 can stand for a
    default, and durations are in milliseconds.

    Example: mailraft settings get
    """
    requested = _find_setting(name) if name else None
    current = await session.operator.settings()
    if requested is not None:
        value = requested.read(current)
        session.print_result(requested.format(value or requested.default), {requested.field: value})
        return
    session.print_result(f"settings etag={current.etag}", _to_json(current))
    rows: list[tuple[object, ...]] = [
        (each.name, each.format_effective(each.read(current)), each.description)
        for each in SETTINGS
    ]
    session.print_table(("SETTING", "VALUE", "MEANING"), rows)


@app.command("set")
@admin_command
async def set_(
    session: CommandSession,
    changes: Annotated[
        list[str],
        typer.Argument(
            metavar="NAME=VALUE", help="Settings to change, in the format of `settings get`."
        ),
    ],
    dry_run: DryRunOption = False,
) -> None:
    """Change cluster-wide settings atomically.

    The value 0 means `never` or `none` where a setting accepts that word, and otherwise `default`.
    Setting a sending limit also turns send_limits_all_mail on, unless that is given too.

    Example: mailraft settings set replace_after=30m concurrent_moves=4
    """
    from mailraft.cluster.cli.operate.expiry_warnings import warn_of_unusual_mailboxes

    requested = admin_pb2.Settings()
    fields = []
    for change in changes:
        name, _, text = change.partition("=")
        setting = _find_setting(name)
        try:
            setting.write(requested, setting.parse_typed(text))
        except ValueError as error:
            raise SettingsError(f"invalid value for {name}: {error}, not {text!r}") from None
        fields.append(setting.field)
    await warn_of_unusual_mailboxes(session, requested)
    await _warn_of_unknown_zones(session, requested.leader_zones)
    has_limit = requested.send_recipients_per_hour or requested.send_recipients_per_day
    if has_limit and "send_limits_all_mail" not in fields and await _can_limit_all_mail(session):
        requested.send_limits_all_mail = True
        fields.append("send_limits_all_mail")
    before = await session.operator.settings()
    requested.etag = before.etag  # Fail if someone else changes the settings concurrently.
    after = await session.operator.change_settings(requested, fields, validate=dry_run)
    changed = []
    for each in SETTINGS:
        if each.field in fields:
            old = each.format(getattr(before, each.field) or each.default)
            new = each.format(getattr(after, each.field) or each.default)
            changed.append(f"{each.name} {old}→{new}")
    session.print_result(", ".join(changed), _to_json(after), dry=dry_run)


async def _can_limit_all_mail(session: CommandSession) -> bool:
    """Return whether the cluster has the setting send_limits_all_mail, and warn if it does not."""
    if (await session.operator.map()).feature_level >= feature_levels.SHARED_SENDING_LIMITS:
        return True
    session.warn(
        "the limit applies only to the API and JMAP; for SMTP submission and Sieve, set it "
        "again after `mailraft upgrade finalize`"
    )
    return False


async def _warn_of_unknown_zones(session: CommandSession, zones: Sequence[str]) -> None:
    if not zones:
        return
    status = await session.operator.status()
    if problem := describe_unknown_zones([each.node for each in status.nodes], zones):
        session.warn(problem)


def _find_setting(name: str) -> ClusterSetting:
    for each in SETTINGS:
        if name == each.name:
            return each
    names = ", ".join(each.name for each in SETTINGS)
    raise SettingsError(f"unknown setting {name!r}", f"the settings are {names}")


def _to_json(settings: admin_pb2.Settings) -> dict[str, object]:
    """Return the settings as JSON, with the API's field names and durations in milliseconds."""
    return {each.field: each.read(settings) for each in SETTINGS} | {"etag": settings.etag}
