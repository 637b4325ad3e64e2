"""Finds the principal in a request, which is the user on whose behalf a call is made."""

from __future__ import annotations

import functools
from typing import Any

from mailraft.v1 import batch_pb2, common_pb2
from mailraft.wire import feature_levels


@functools.cache
def find_options_field(descriptor: Any) -> str:
    """Return the field of a request type that can contain a principal, or "" if it has none."""
    for field in descriptor.fields:
        inner = field.message_type and field.message_type.fields_by_name.get("principal")
        if inner and inner.message_type is common_pb2.Principal.DESCRIPTOR:
            return str(field.name)
    return ""


def find_principal(request: Any) -> common_pb2.Principal | None:
    """Return the principal of a request or of the header of an upload, if it has one."""
    field = find_options_field(request.DESCRIPTOR)
    if not field or not getattr(request, field).HasField("principal"):
        return None
    principal: common_pb2.Principal = getattr(request, field).principal
    return principal


def check_feature_level(request: Any, enabled: int) -> None:
    """Raise FeatureNotEnabledError if a request has a principal that an older node would ignore."""
    if enabled >= feature_levels.SHARING:
        return
    if isinstance(request, batch_pb2.ExecuteRequest):
        for item in request.items:
            if field := item.WhichOneof("request"):
                check_feature_level(getattr(item, field), enabled)
    elif find_principal(request) is not None:
        feature_levels.require(feature_levels.SHARING, enabled)
