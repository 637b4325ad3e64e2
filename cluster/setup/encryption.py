"""Renders what a host needs for `require_encryption`, besides the settings of its processes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from mailraft.cluster import toml_format
from mailraft.cluster.setup import host_files
from mailraft.cluster.setup.host_plan import HostPlan
from mailraft.cluster.setup.installer.manifest import Service
from mailraft.cluster.setup.installer.paths import (
    DATA_DIRECTORY,
    SURVEY_UNIT,
    TEMPORARY_DIRECTORY,
    UNIT_DIRECTORY,
)
from mailraft.cluster.volumes.policy import HOST_POLICY_FILE

_HEADER = "# Written by `mailraft setup`, because setup.toml sets require_encryption.\n"


def build_settings(plan: HostPlan) -> dict[str, Any]:
    """Return the settings for all processes and commands of a host.

    There are none by default, so that the files stay valid for the previous release.
    """
    own = plan.host.require_encryption
    if not (plan.description.require_encryption if own is None else own):
        return {}
    trusted = plan.host.trusted_volumes
    if trusted is None:
        trusted = plan.description.trusted_volumes
    return {"require_encryption": True, "trusted_volumes": trusted}


def render_files(plan: HostPlan, services: Sequence[Service]) -> dict[str, bytes]:
    """Return the policy for commands, the survey's unit and a drop-in for each service."""
    values = build_settings(plan)
    if not values:
        return {}
    files = {
        str(HOST_POLICY_FILE): _HEADER + toml_format.format_document(values),
        f"{UNIT_DIRECTORY}/{SURVEY_UNIT}": host_files.read_template(SURVEY_UNIT),
    }
    for each in services:
        files[f"{UNIT_DIRECTORY}/{each.unit}.d/encryption.conf"] = _render_drop_in(each)
    return {path: text.encode() for path, text in files.items()}


def _render_drop_in(service: Service) -> str:
    # The unit of the backup service already waits for its store.
    mounts = [TEMPORARY_DIRECTORY]
    if service.node:
        mounts.append(f"{DATA_DIRECTORY}/node-{service.node}")
    return (
        f"{_HEADER}[Unit]\n"
        f"RequiresMountsFor={' '.join(mounts)}\n"
        f"Wants={SURVEY_UNIT}\n"
        f"After={SURVEY_UNIT}\n"
        "\n[Service]\n"
        "LimitCORE=0\n"
        "CoredumpFilter=0\n"
    )
