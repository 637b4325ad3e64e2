"""Random well-formed messages, drawn from small vocabularies so that searches find them."""

from __future__ import annotations

import base64
import quopri
from random import Random

WORDS = ("apple", "Banana", "cherry", "invoice", "REPORT", "zebra", "Küche", "привет")
ADDRESSES = (
    "ann@example.org",
    "Bob Miller <bob@example.com>",
    '"Smith, Carol" <Carol@Example.net>',
    "=?utf-8?q?D=C3=B6rte?= <doerte@example.org>",
    "<eve+tag@example.org>",
    '"Fred \\"F\\" Fox" <fred@example.org>',
)
_RECIPIENTS = (*ADDRESSES, "undisclosed-recipients:;", "team: ann@example.org, gil@example.org;")
_PREFIXES = ("", "", "", "Re: ", "RE: re: ", "Fwd: ", "[list] ", "Re: [list] ", "Re[2]: ")
_ZONES = ("+0000", "+0200", "-0800", "+0530")


def make_date_time(rng: Random, separator: str) -> str:
    """Return a random time within a few days, formatted for a Date header or for INTERNALDATE."""
    if rng.random() < 0.4:  # Equal times make SORT use its secondary keys.
        return f"12{separator}Mar{separator}2024 00:00:00 +0000"
    day = separator.join((str(rng.randint(10, 14)), "Mar", "2024"))
    time = f"{rng.randrange(24):02}:{rng.randrange(60):02}:{rng.randrange(60):02}"
    return f"{day} {time} {rng.choice(_ZONES)}"


def make_message(rng: Random, number: int, depth: int = 0) -> str:
    """Return a random message that may refer to messages with lower numbers."""
    # The header of an attached message is part of the body, but Dovecot's SEARCH BODY skips it.
    words = ("attached",) if depth else WORDS
    subject = " ".join(rng.choices(words, k=rng.choice((1, 1, 2))))
    if not subject.isascii():
        subject = f"=?utf-8?b?{base64.b64encode(subject.encode()).decode()}?="
    earlier = sorted(rng.sample(range(number), min(number, rng.randint(1, 3))))
    fields = [
        (0.95, "From", rng.choice(ADDRESSES)),
        (0.9, "To", ",\r\n ".join(rng.sample(_RECIPIENTS, rng.randint(1, 2)))),
        (0.3, "Cc", rng.choice(_RECIPIENTS)),
        (0.1, "Bcc", rng.choice(ADDRESSES)),
        (0.1, "Sender", rng.choice(ADDRESSES)),
        (0.1, "Reply-To", rng.choice(ADDRESSES)),
        (0.9, "Subject", rng.choice(_PREFIXES) + subject + rng.choice(("", "", "", " (fwd)"))),
        (0.9, "Date", make_date_time(rng, " ")),
        (0.9, "Message-ID", f"<m{number}@example.org>"),
        (0.3 * bool(earlier), "References", " ".join(f"<m{each}@example.org>" for each in earlier)),
        (0.3 * bool(earlier), "In-Reply-To", f"<m{max(earlier, default=0)}@example.org>"),
        (0.3, "X-Label", rng.choice(words[:6])),
        (0.2, "X-Label", rng.choice(words[:6])),
        (1.0, "MIME-Version", "1.0"),
    ]
    header = "".join(f"{name}: {value}\r\n" for odds, name, value in fields if rng.random() < odds)
    return header + _make_entity(rng, depth)


def _make_entity(rng: Random, depth: int) -> str:
    kind = rng.choice(("text", "text", "text", "binary", "multipart", "multipart", "message"))
    if kind == "multipart" and depth < 3:
        boundary = f"level{depth}"
        parts = (_make_entity(rng, depth + 1) for _ in range(rng.randint(1, 3)))
        body = "".join(f"--{boundary}\r\n{part}\r\n" for part in parts)
        subtype = rng.choice(("mixed", "alternative", "related"))
        header = f'Content-Type: multipart/{subtype}; boundary="{boundary}"\r\n'
        return f"{header}\r\n{body}--{boundary}--\r\n"
    if kind == "message" and 0 < depth < 3:
        return "Content-Type: message/rfc822\r\n\r\n" + make_message(rng, 0, depth + 1)
    if kind == "binary":
        return (
            'Content-Type: application/octet-stream; name="data.bin"\r\n'
            "Content-Disposition: attachment; filename=data.bin\r\n"
            "Content-ID: <part@example.org>\r\nContent-Transfer-Encoding: base64\r\n\r\n"
            f"{base64.b64encode(rng.randbytes(rng.randrange(40))).decode()}\r\n"
        )
    return _make_text_part(rng)


def _make_text_part(rng: Random) -> str:
    lines = (" ".join(rng.choices(WORDS, k=rng.randint(1, 3))) for _ in range(rng.randrange(4)))
    text = "".join(f"{line}\r\n" for line in lines)
    if text.isascii() and rng.random() < 0.5:
        return f"\r\n{text}"
    encoding = rng.choice(("8bit", "base64", "quoted-printable"))
    if encoding == "base64":
        text = base64.encodebytes(text.encode()).decode().replace("\n", "\r\n")
    elif encoding == "quoted-printable":
        text = quopri.encodestring(text.encode()).decode()
    optional = ("", "", "Content-Language: en, de\r\n", "Content-Description: a note\r\n")
    return (
        f"Content-Type: text/plain; charset=utf-8\r\n{rng.choice(optional)}"
        f"Content-Transfer-Encoding: {encoding}\r\n\r\n{text}"
    )
