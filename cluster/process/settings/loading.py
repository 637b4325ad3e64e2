"""Reads settings from a TOML file and the environment, and reports invalid ones."""

from __future__ import annotations

import difflib
import os
import tomllib
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import pydantic_settings
from pydantic import BaseModel, ValidationError

from mailraft.cluster import toml_format
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process.settings.fields import LISTENER, MISPLACED_KEY, TcpListenerAddress
from mailraft.cluster.process.settings.gateway import GatewaySettings
from mailraft.cluster.process.settings.process import ENV_PREFIX, ProcessSettings
from mailraft.cluster.process.settings.servers import NodeSettings, RouterSettings, ServerSettings
from mailraft.cluster.process.settings.web import WebSettings
from mailraft.common import textfile

Origin = Literal["default", "file", "environment"]


@dataclass(frozen=True, slots=True)
class EffectiveSetting:
    """The effective value of one setting and its source.

    No setting holds a secret, because keys and certificates are referenced by file name.
    """

    name: str
    value: str | int | float | bool | None
    origin: Origin


def load[S: ProcessSettings](kind: type[S], path: Path | None) -> S:
    """Load settings from a TOML file and the environment, or only the environment if `path` is
    None.

    Relative paths in the file are resolved against the file's directory. Raises SettingsError.
    """
    try:
        return kind(**_resolve_paths(kind, read_file(path), (path or Path()).absolute().parent))
    except ValidationError as error:
        message = _format_validation_error(error, path, kind, variables=os.environ)
        raise SettingsError(message) from None
    except pydantic_settings.SettingsError as error:
        raise SettingsError(_format_environment_error(error, kind)) from None


def validate[M: BaseModel](
    kind: type[M], values: Mapping[str, Any], path: Path, *, table: str = ""
) -> M:
    """Validate settings that are meant for another machine. Raises SettingsError.

    The environment is ignored, and relative paths stay relative. An error names the file `path`
    and its `table` as the origin of the values.
    """
    instance = kind.__new__(kind)
    try:
        # The constructor of a settings class would add the environment.
        BaseModel.__init__(instance, **_resolve_paths(kind, values, Path()))
    except ValidationError as error:
        raise SettingsError(_format_validation_error(error, path, kind, table)) from None
    return instance


def infer_settings_class(
    path: Path | None,
) -> type[NodeSettings | RouterSettings | GatewaySettings | WebSettings]:
    """Infer from a configuration file and the environment which settings class they are for.

    A node has `node` or `data_dir`, a web process has `web_key_file` or `public_url`, a gateway has
    a mail protocol listener, and anything else is a router. Raises SettingsError if the file cannot
    be read.
    """
    names = read_file(path).keys() | list_environment_names()
    if {"node", "data_dir"} & names:
        return NodeSettings
    if {"web_key_file", "public_url"} & (read_file(path).keys() or names):
        return WebSettings
    listeners = {
        name for name, field in GatewaySettings.model_fields.items() if field.default == ""
    }
    listeners -= ServerSettings.model_fields.keys() | RouterSettings.model_fields.keys()
    return GatewaySettings if listeners & names else RouterSettings


def list_effective(loaded: ProcessSettings, path: Path | None) -> list[EffectiveSetting]:
    """Return the value and source of every setting that `load` produced from the file at `path`.

    A setting in a table has a name such as `ldap.urls`.
    """
    in_file, in_environment = read_file(path), list_environment_names()
    variables = {name.lower() for name in os.environ}
    effective = []
    for name, value in loaded.model_dump(mode="json").items():
        origin: Origin = "file" if name in in_file else "default"
        if not isinstance(getattr(loaded, name), BaseModel):
            origin = "environment" if name in in_environment else origin
            effective.append(EffectiveSetting(name, value, origin))
            continue
        given, table = getattr(loaded, name).model_fields_set, in_file.get(name)
        for key, each in value.items():
            is_overridden = f"{ENV_PREFIX}{name}__{key}".lower() in variables
            is_in_file = isinstance(table, dict) and key in table and not is_overridden
            origin = "file" if is_in_file else "environment" if key in given else "default"
            effective.append(EffectiveSetting(f"{name}.{key}", each, origin))
    return effective


def list_environment_names() -> set[str]:
    """Return the lower-case names of all MAILRAFT_* environment variables, without the prefix."""
    names = {name.lower() for name in os.environ}
    prefix = ENV_PREFIX.lower()
    return {
        name.removeprefix(prefix).partition("__")[0] for name in names if name.startswith(prefix)
    }


def list_listeners(loaded: ProcessSettings) -> dict[str, str]:
    """Return the addresses on which a process listens, by the name of their setting."""
    addresses = {name: getattr(loaded, name) for name in _list_listener_names(type(loaded))}
    return {name: address for name, address in addresses.items() if address}


def _list_listener_names(kind: type[ProcessSettings]) -> list[str]:
    return [
        name
        for name, field in kind.model_fields.items()
        if LISTENER in field.metadata or TcpListenerAddress in get_args(field.annotation)
    ]


def _resolve_paths(annotation: Any, value: Any, directory: Path) -> Any:
    """Resolve every value of the type Path against `directory`, also in lists and tables.

    A value of the wrong type is left unchanged for the validation to report.
    """
    origin, arguments = get_origin(annotation), get_args(annotation)
    if annotation is Path and isinstance(value, str):
        return directory / value
    if origin in (Annotated, Union, UnionType):
        return _resolve_paths(arguments[0], value, directory)
    if origin is list and arguments[0] is Path and isinstance(value, str):
        value = [value]
    if origin is list and isinstance(value, list):
        return [_resolve_paths(arguments[0], each, directory) for each in value]
    if origin is dict and isinstance(value, dict):
        return {key: _resolve_paths(arguments[1], each, directory) for key, each in value.items()}
    if isinstance(value, dict) and (fields := getattr(annotation, "model_fields", None)):
        return {
            name: _resolve_paths(fields[name].annotation, each, directory)
            if name in fields
            else each
            for name, each in value.items()
        }
    return value


def read_file(path: Path | None) -> Mapping[str, object]:
    """Return the values in a TOML file, or none if `path` is None. Raises SettingsError."""
    if path is None:
        return {}
    try:
        return tomllib.loads(textfile.read(path))
    except OSError as error:
        raise SettingsError(f"cannot read {path}: {error.strerror}") from error
    except tomllib.TOMLDecodeError as error:
        raise SettingsError(f"{path} is not valid TOML: {error}") from error
    except ValueError as error:
        raise SettingsError(f"{path} {error}") from error


def dump(path: Path, values: Mapping[str, object]) -> None:
    """Write settings as a TOML file that `load` can read."""
    path.write_text(toml_format.format_document(values), "utf-8")


def _format_environment_error(error: pydantic_settings.SettingsError, kind: type[BaseModel]) -> str:
    # The library names the setting only in the text of its error.
    for name in kind.model_fields:
        if f'"{name}"' in str(error):
            problem = 'an array or an object must be JSON, such as ["a", "b"]'
            return f"bad setting {name} in the environment: {problem}"
    return f"bad setting in the environment: {error}"


def _format_validation_error(
    error: ValidationError,
    path: Path | None,
    kind: type[BaseModel],
    table: str = "",
    variables: Collection[str] = (),
) -> str:
    # Report a misspelled name first, because it also explains why the correct one is missing.
    problems = error.errors(include_url=False)
    first, *others = sorted(problems, key=lambda each: each["type"] != "extra_forbidden")
    name = ".".join(str(part) for part in first["loc"])
    problem = first["msg"].removeprefix("Value error, ")
    if not name:  # A validator of several fields names the field in its message.
        name, _, problem = problem.partition(": ")
    match first["type"]:
        case "missing" if table or not issubclass(kind, ProcessSettings):
            problem = "is not set"
        case "missing":
            problem = f"is not set (in the file, or as {ENV_PREFIX}{name.upper()})"
        case "extra_forbidden" if len(first["loc"]) > 1 and first["loc"][-1] in kind.model_fields:
            problem = f"belongs in the table [{table}]" if table else MISPLACED_KEY
        case "extra_forbidden":
            suggestions = difflib.get_close_matches(name, _list_setting_names(kind), 1)
            problem = "unknown setting" + "".join(f": did you mean {each}?" for each in suggestions)
        case "value_error":
            pass
        case _:
            problem = f"{problem[0].lower()}{problem[1:]}"
    actual = (
        ""
        if first["type"] in ("missing", "extra_forbidden")
        else _format_actual_value(first["input"])
    )
    location = f" in {path}" if path is not None else ""
    keys = [part for part in name.split(".") if not part.isdigit()]
    variable = ENV_PREFIX + "__".join(keys).upper()
    if location and variable in variables and first["type"] != "extra_forbidden":
        # The variable overrides the file, so correcting the file would not help.
        location = f" in {variable}"
    more = f" ({len(others)} more)" if others else ""
    name = f"{table}.{name}" if table else name
    return f"bad setting {name}{location}: {problem}{actual}{more}"


def _list_setting_names(kind: type[BaseModel]) -> list[str]:
    """Return the names of all settings, including those in tables, such as `ldap.urls`."""
    names = list(kind.model_fields)
    for name, field in kind.model_fields.items():
        for table in get_args(field.annotation):
            names += (f"{name}.{key}" for key in getattr(table, "model_fields", ()))
    return names


def _format_actual_value(value: object) -> str:
    return f", not {value!r}" if isinstance(value, str | int | float | bool) else ""
