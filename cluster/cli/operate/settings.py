"""The `mailraft settings` commands, for the cluster-wide settings that the meta group stores."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated

import typer

from mailraft.cluster.cli import describe
from mailraft.cluster.cli.quantities import duration_ms
from mailraft.cluster.cli.session import DryRunOption, Session, admin_command
from mailraft.cluster.errors import SettingsError
from mailraft.v1 import admin_pb2

app = typer.Typer(
    help="Cluster-wide settings: get, set.", no_args_is_help=True, rich_markup_mode=None
)


@dataclass(frozen=True, slots=True)
class Setting:
    """A field of mailraft.v1.Settings, with the functions that format and parse its value."""

    field: str
    meaning: str
    show: Callable[[int], str]
    read: Callable[[str], int]

    @property
    def name(self) -> str:
        return self.field.removesuffix("_ms")


def _number(text: str) -> int:
    if not text.isdecimal():
        raise ValueError("expected a number")
    return int(text)


def _shown_duration(value: int) -> str:
    return describe.duration(value)


def _level(enum: str, prefix: str) -> tuple[Callable[[int], str], Callable[[str], int]]:
    """Return the formatter and parser for an API enum, which use its value names in lower case."""

    def shown(value: int) -> str:
        from mailraft.v1 import common_pb2

        name: str = getattr(common_pb2, enum).Name(value)
        return name.removeprefix(prefix).lower()

    def read(text: str) -> int:
        from mailraft.v1 import common_pb2

        levels = getattr(common_pb2, enum)
        known = [shown(each) for each in levels.values() if each]
        if text not in known:
            raise ValueError(f"expected one of {', '.join(known)}")
        value: int = levels.Value(prefix + text.upper())
        return value

    return shown, read


def _shown_flag(value: int) -> str:
    return "yes" if value else "no"


def _flag(text: str) -> int:
    if text not in {"yes", "no"}:
        raise ValueError("expected yes or no")
    return text == "yes"


# The settings that this version implements. mailraft.v1.Settings declares more.
SETTINGS = (
    Setting("replicas_per_shard", "voters per shard: 1, 3, 5 or 7", str, _number),
    Setting("concurrent_moves", "maximum concurrent replica moves, 1 to 64", str, _number),
    Setting(
        "replace_after_ms",
        "downtime before a node is replaced; 0: never",
        _shown_duration,
        duration_ms,
    ),
    Setting(
        "undelete_window_ms",
        "how long expunged mail can be undeleted; 0: 7d",
        _shown_duration,
        duration_ms,
    ),
    Setting(
        "default_consistency",
        "default consistency level of reads",
        *_level("Consistency", "CONSISTENCY_"),
    ),
    Setting(
        "default_ack",
        "default acknowledgement level of writes",
        *_level("AckLevel", "ACK_LEVEL_"),
    ),
    Setting(
        "allow_accepted",
        "whether writes may use the ack level accepted",
        _shown_flag,
        _flag,
    ),
)


@app.command("get")
@admin_command
async def get(
    it: Session,
    name: Annotated[str, typer.Argument(help="Show only the value of this setting.")] = "",
) -> None:
    """Show the cluster-wide settings.

    In JSON output, durations are in milliseconds.

    Example: mailraft settings get
    """
    wanted = _setting(name) if name else None
    current = await it.operator.settings()
    if wanted is not None:
        value = getattr(current, wanted.field)
        it.tell(wanted.show(value), {wanted.field: value})
        return
    it.tell(f"settings etag={current.etag}", _described(current))
    rows: list[tuple[object, ...]] = [
        (each.name, each.show(getattr(current, each.field)), each.meaning) for each in SETTINGS
    ]
    it.table(("SETTING", "VALUE", "MEANING"), rows)


@app.command("set")
@admin_command
async def set_(
    it: Session,
    changes: Annotated[
        list[str],
        typer.Argument(
            metavar="NAME=VALUE", help="Settings to change, in the format of `settings get`."
        ),
    ],
    dry_run: DryRunOption = False,
) -> None:
    """Change cluster-wide settings atomically.

    Example: mailraft settings set replace_after=30m concurrent_moves=4
    """
    wanted = admin_pb2.Settings()
    fields = []
    for change in changes:
        name, _, text = change.partition("=")
        setting = _setting(name)
        try:
            setattr(wanted, setting.field, setting.read(text))
        except ValueError as error:
            raise SettingsError(f"invalid value for {name}: {error}, not {text!r}") from None
        fields.append(setting.field)
    before = await it.operator.settings()
    wanted.etag = before.etag  # Fail if someone else changes the settings concurrently.
    after = await it.operator.change_settings(wanted, fields, validate=dry_run)
    changed = []
    for each in SETTINGS:
        if each.field in fields:
            was, now = (each.show(getattr(of, each.field)) for of in (before, after))
            changed.append(f"{each.name} {was}→{now}")
    it.tell(", ".join(changed), _described(after), dry=dry_run)


def _setting(name: str) -> Setting:
    for each in SETTINGS:
        if name == each.name:
            return each
    there = ", ".join(each.name for each in SETTINGS)
    raise SettingsError(f"unknown setting {name!r}", f"the settings are {there}")


def _described(settings: admin_pb2.Settings) -> dict[str, object]:
    """Return the settings as JSON, with the API's field names and durations in milliseconds."""
    return {each.field: getattr(settings, each.field) for each in SETTINGS} | {
        "etag": settings.etag
    }
