"""Writes the envelope of a delivered message into header fields."""

from __future__ import annotations

import re
from collections.abc import Sequence

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")


def format_trace_fields(sender: str, recipients: Sequence[str], original: str = "") -> bytes:
    """Return the Return-Path and Delivered-To header fields that are prepended to a message.

    Delivered-To is omitted if there are several recipients, because it would disclose one of them
    to the others. An `original` recipient follows in X-Original-To.
    """
    fields = [f"Return-Path: <{sender}>"]
    if len(recipients) == 1:
        fields.append(f"Delivered-To: {recipients[0]}")
    if original:
        fields.append(f"X-Original-To: {original}")
    text = "".join(_CONTROL.sub("?", field) + "\r\n" for field in fields)
    return text.encode(errors="surrogateescape")
