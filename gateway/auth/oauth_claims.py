"""Compares the claims of a token with the setting `oauth.required_claims`."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

type RequiredClaims = Mapping[str, Sequence[str | int | bool]]


def find_claim(claims: object, path: str) -> object:
    """Return the value of a claim, or None. A dot in the path leads into a nested object."""
    if not isinstance(claims, dict):
        return None
    if path in claims:
        return claims[path]
    # The path cannot simply be split, because a name can be a URL, which has dots of its own.
    for name, nested in claims.items():
        if path.startswith(f"{name}."):
            value = find_claim(nested, path.removeprefix(f"{name}."))
            if value is not None:
                return value
    return None


def describe_violation(required: RequiredClaims, sources: Sequence[dict[str, Any]]) -> str:
    """Return why the claims are insufficient, or "". The first source with a claim decides it."""
    for path, allowed in required.items():
        found = (find_claim(each, path) for each in sources)
        value = next((each for each in found if each is not None), None)
        if value is None:
            return _describe_absence(path, sources[0])
        values = value if isinstance(value, list) else [value]
        if _format_scalars(values).isdisjoint(_format_scalars(allowed)):
            return f"its claim {path} has none of the values in required_claims"
    return ""


def _describe_absence(path: str, claims: dict[str, Any]) -> str:
    # Entra ID replaces a long list with a reference to its own API, or with `hasgroups`.
    if path == "groups" and (find_claim(claims, "_claim_names.groups") or "hasgroups" in claims):
        return (
            "the provider has left out the claim groups of a user with too many groups; let it "
            "list only the groups that are assigned to the application, or require a role"
        )
    return f"it lacks the required claim {path}"


def _format_scalars(values: Sequence[object]) -> set[str]:
    """Return values as text, because some providers send Booleans and numbers as strings."""
    scalars = (each for each in values if isinstance(each, str | int))
    return {each if isinstance(each, str) else json.dumps(each) for each in scalars}
