"""Deterministic synthetic messages and requests for the microbenchmarks."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from random import Random

from mailraft.client.content import BodyCompression, encode
from mailraft.client.ids import request_ids
from mailraft.v1 import delivery_pb2
from mailraft.wire import bodies

BATCH = 64  # deliveries per call and per log entry
ACCOUNTS = 64
_COMPRESSION = BodyCompression(compress=True, dictionary=bodies.MAIL_DICTIONARY)


def sample_messages() -> Iterator[bytes]:
    """Cycle through 40 synthetic messages of 1 to 7 KiB with typical header fields."""
    rng = Random(8)
    words = [f"{rng.choice(_SYLLABLES)}{rng.choice(_SYLLABLES)}" for _ in range(2_000)]
    messages = []
    for number in range(40):
        lines = _HEADER.format(number=number, parent=number // 3).splitlines()
        while sum(map(len, lines)) < 1_024 + number * 160:
            lines.append(" ".join(rng.choices(words, k=11)))
        messages.append("\r\n".join(lines).encode())
    return itertools.cycle(messages)


_SYLLABLES = [
    "ba",
    "de",
    "ful",
    "go",
    "hi",
    "jam",
    "ko",
    "lun",
    "me",
    "nor",
    "pi",
    "qua",
    "ri",
    "sta",
    "tu",
    "ver",
    "wo",
    "xen",
    "yl",
    "zu",
]
_HEADER = """Return-Path: <sender{number}@example.org>
Received: from mail.example.org (mail.example.org [192.0.2.7])
\tby mx.example.com with ESMTPS id {number}; Tue, 24 Nov 2026 15:00:00 +0000
Date: Tue, 24 Nov 2026 15:00:00 +0000
From: =?utf-8?q?Andr=C3=A9_Sender?= <sender{number}@example.org>
To: "A. Reader" <reader@example.com>, list@example.com
Cc: third@example.net
Subject: Re: What is said under number {number}
Message-ID: <{number}.1@example.org>
In-Reply-To: <{parent}.1@example.org>
References: <0.1@example.org> <{parent}.1@example.org>
MIME-Version: 1.0
Content-Type: text/plain; charset=utf-8

"""


def account(number: int) -> str:
    return f"user{number % ACCOUNTS}"


def requests(size: int = BATCH) -> Iterator[bytes]:
    """Cycle through prebuilt, serialized DeliverMessages requests of `size` deliveries."""
    raws = sample_messages()
    encoded = []
    for _ in range(8):
        request = delivery_pb2.DeliverMessagesRequest()
        for number in range(size):
            one = request.deliveries.add(request_id=request_ids.next())
            one.content.CopyFrom(encode(next(raws), _COMPRESSION))
            one.recipients.add(account_id=account(number))
        encoded.append(request.SerializeToString())
    return itertools.cycle(encoded)
