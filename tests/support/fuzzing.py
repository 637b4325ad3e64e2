"""Mutation fuzzing: nearly valid inputs, derived from seed inputs by a seeded generator."""

from __future__ import annotations

import csv
import os
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from corpora import list_corpora
from mailraft.migrate.corpus import Corpus, default_path

INPUTS_DEFAULT = 3_000  # inputs per target in `make test`; `make fuzz` uses more
INPUT_MAX_BYTES = 256 * 1024
# An input that takes more CPU time than this is reported. Linear-time code stays far below it.
SLOW_INPUT_S = 2.0

_TOKENS = (
    *(bytes((byte,)) for byte in b'\n\r\0\xff \t:;="\\<>(),@%'),
    *(b"\r\n", b"\r\n\r\n", b"--", b"=?", b"?=", b"=?utf-8?q?", b"From ", b"*0*="),
    *(b"\x80" * 9 + b"\x01", b"\x08\0", b"\n\0", b"\x12\xff\xff\xff\xff\x0f"),
    b"Content-Type: multipart/mixed; boundary=x\n",
    b"Content-Type: message/rfc822\n\n",
)


def get_input_count() -> int:
    """Return the number of inputs to generate for each fuzz target."""
    return int(os.environ.get("MAILRAFT_FUZZ_INPUTS", str(INPUTS_DEFAULT)))


def get_seed() -> int:
    """Return the random seed, which failures print so that they can be reproduced."""
    return int(os.environ.get("MAILRAFT_FUZZ_SEED", "1"))


def mutate_bytes(rng: random.Random, seeds: Sequence[bytes]) -> bytes:
    """Return a seed input with a few random mutations, possibly spliced with another seed."""
    data = bytearray(rng.choice(seeds))
    for _ in range(rng.choice((1, 1, 1, 2, 4, 8))):
        at = rng.randrange(len(data) + 1)
        end = min(len(data), at + (1 << rng.randrange(10)))
        match rng.randrange(8):
            case 0 if data:
                data[at % len(data)] ^= 1 << rng.randrange(8)
            case 1 if data:
                data[at % len(data)] = rng.randrange(256)
            case 2:
                del data[at:end]
            case 3:
                data[at:at] = data[at:end] * rng.randrange(1, 8)
            case 4:
                data[at:at] = rng.choice(_TOKENS) * (1 << rng.randrange(6))
            case 5:
                other = rng.choice(seeds)
                cut = rng.randrange(len(other) + 1)
                data[at:] = other[cut : cut + INPUT_MAX_BYTES]
            case 6:
                del data[at:]
            case _:
                data[at:end] = rng.randbytes(end - at)
    return bytes(data[:INPUT_MAX_BYTES])


_NUMBERS = (
    0,
    1,
    2,
    3,
    7,
    1_000,
    2**31 - 1,
    2**32 - 1,
    2**63 - 1,
    2**64 - 1,
    -1,
    -(2**31),
    -(2**63),
)
_TEXTS = (
    "",
    "a",
    "F1",
    "M1",
    "T1",
    "B2-0",
    "$seen",
    "x" * 300,
    "\0",
    "é",
    "../..",
    "1AAAA",
    "INBOX",
)


def mutate_message(rng: random.Random, message: Message) -> None:
    """Set one random, possibly nested field of `message` to a value that its type allows."""
    if not message.DESCRIPTOR.fields:
        return
    field = rng.choice(message.DESCRIPTOR.fields)
    assert isinstance(field, FieldDescriptor)
    if rng.randrange(6) == 0:
        message.ClearField(field.name)
        return
    value: Any = getattr(message, field.name)
    kind = field.message_type
    if kind is not None and kind.GetOptions().map_entry:
        if kind.fields_by_name["value"].message_type is None:
            value.update({rng.choice(_TEXTS): rng.choice(_TEXTS)})
        else:
            mutate_message(rng, value[rng.choice(_TEXTS)])
    elif kind is not None:
        if field.is_repeated:
            value.extend(list(value)[: rng.randrange(3)] or [value.add()])
            value = rng.choice(list(value))
        value.SetInParent()
        mutate_message(rng, value)
    elif field.is_repeated:
        for _ in range(1 << rng.randrange(5)):
            _set(value.append, _scalar(rng, field))
    else:
        _set(lambda one: setattr(message, field.name, one), _scalar(rng, field))


def _scalar(rng: random.Random, field: FieldDescriptor) -> Any:
    if field.cpp_type == FieldDescriptor.CPPTYPE_STRING:
        text = rng.choice(_TEXTS)
        return text.encode() if field.type == FieldDescriptor.TYPE_BYTES else text
    return rng.choice(_NUMBERS)


def _set(put: Callable[[Any], None], value: Any) -> None:
    with suppress(ValueError, TypeError, OverflowError):  # the value may not fit the field's type
        put(value)


def run_messages(
    target_name: str, seeds: Sequence[Message], feed: Callable[[Any], object], *, share: int = 1
) -> int:
    """Fuzz a target like `run()`, but mutate protobuf fields so that every input parses.

    An expensive target can set `share` to run only one in `share` of the configured inputs.
    """
    rng = random.Random(f"{target_name}:{get_seed()}")
    wanted = get_input_count() // share
    for count in range(wanted):
        chosen = rng.choice(seeds)
        message = type(chosen)()
        message.CopyFrom(chosen)
        for _ in range(rng.randrange(4)):
            mutate_message(rng, message)
        _feed(target_name, count, message, feed)
    print(f"{target_name}: {wanted:,} inputs, seed {get_seed()}")
    return wanted


def _feed(target_name: str, count: int, data: Any, feed: Callable[[Any], object]) -> None:
    start_s = time.process_time()
    try:
        feed(data)
    except BaseException as error:  # This includes the test's timeout, which interrupts a hang.
        description = (
            f"{target_name}, seed {get_seed()}, input {count}: {error!r} for {repr(data)[:2_000]}"
        )
        if isinstance(error, Exception):
            raise AssertionError(description) from error  # noqa: TRY004  # not a type check
        error.add_note(description)
        raise
    if (elapsed_s := time.process_time() - start_s) > SLOW_INPUT_S:
        print(f"{target_name}, seed {get_seed()}, input {count} is slow: {elapsed_s:.1f} s")


def run(target_name: str, seeds: Sequence[bytes], feed: Callable[[bytes], object]) -> int:
    """Pass every seed and the configured number of mutated inputs to `feed`; return the count.

    Raise AssertionError, with the details needed to reproduce it, if an input raises an exception.
    """
    rng = random.Random(f"{target_name}:{get_seed()}")
    count = 0
    for count, data in enumerate(_generate_inputs(rng, seeds), start=1):
        _feed(target_name, count, data, feed)
    print(f"{target_name}: {count:,} inputs, seed {get_seed()}")
    return count


def _generate_inputs(rng: random.Random, seeds: Sequence[bytes]) -> Iterator[bytes]:
    yield from seeds
    for _ in range(get_input_count()):
        yield mutate_bytes(rng, seeds)


def load_malformed_messages() -> list[bytes]:
    """Return the repository's sample messages plus the corpus's malformed ones, if available."""
    messages = [message.raw[:INPUT_MAX_BYTES] for message in Corpus(default_path())]
    corpus_directory = list_corpora()[-1]
    manifest = corpus_directory / "MANIFEST.tsv"
    if not manifest.is_file():
        return messages
    with manifest.open(encoding="utf-8", newline="") as file:
        rows = csv.DictReader(file, delimiter="\t", quoting=csv.QUOTE_NONE)
        malformed = {row["id"] for row in rows if "malformed" in row["flags"].split(",")}
    messages += [
        message.raw[:INPUT_MAX_BYTES]
        for message in Corpus(corpus_directory)
        if Path(message.name).stem in malformed
    ]
    return messages
