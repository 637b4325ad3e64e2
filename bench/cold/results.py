"""The results of the cold storage benchmark, and their tables."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import mean, median

from bench import figures
from bench.cold import reads
from bench.cold.disk import ReplicaDisk
from bench.cold.reads import FetchTimes
from bench.compare import message_source
from bench.harness import percentile


@dataclass(frozen=True, slots=True)
class StorageResult:
    """The space that some mail needs before and after it is moved, and the cost of the move."""

    messages: int
    mail_bytes: int
    hot: ReplicaDisk
    cold: ReplicaDisk
    bucket_bytes: int
    move_requests: Counter[str]
    kills: int
    move_s: float


@dataclass(frozen=True, slots=True)
class MixedResult:
    """The results of the main run."""

    storage: StorageResult
    fetches: Sequence[FetchTimes]
    read_requests: Counter[str]


def format_results(mixed: MixedResult, text: StorageResult) -> list[str]:
    storage = mixed.storage
    checks = (
        f"The move took {storage.move_s:,.0f} s, during which a node or the bucket was killed "
        f"{storage.kills} times. All {storage.messages:,} messages were read back identical, and "
        "the bucket contained no plaintext. While the bucket was down, "
        f"{reads.OUTAGE_MESSAGES} new messages were delivered and read, lists, flags and header "
        "searches worked, and a cold FETCH returned `NO [UNAVAILABLE]`."
    )
    return [
        f"Text: {message_source.describe()}.",
        f"With attachments: {_describe_mail(storage)}. Text only: {_describe_mail(text)}.",
        "",
        checks,
        "",
        *_format_space(storage, text),
        "",
        *figures.table(
            ["S3 requests per 1,000 messages", "total", "by type"],
            [
                _format_requests("moving, with the kills", storage.move_requests, storage.messages),
                _format_requests("reading each once", mixed.read_requests, storage.messages),
            ],
        ),
        "",
        *_format_fetches(mixed.fetches),
    ]


def _describe_mail(result: StorageResult) -> str:
    return (
        f"{result.mail_bytes / 1e6:,.0f} MB in {result.messages:,} messages of "
        f"{result.mail_bytes / result.messages:,.0f} bytes on average"
    )


def _format_space(mixed: StorageResult, text: StorageResult) -> list[str]:
    def format_row(
        label: str, measure: Callable[[StorageResult, ReplicaDisk], float]
    ) -> Sequence[str]:
        cells = [
            f"{measure(result, disk) / result.mail_bytes:.3f}"
            for result in (mixed, text)
            for disk in (result.hot, result.cold)
        ]
        return [label, *cells]

    return figures.table(
        ["bytes per byte of mail", "with attachments, local", "cold", "text only, local", "cold"],
        [
            format_row("bodies", lambda _, disk: disk.body_bytes),
            format_row("rows", lambda result, _: result.hot.row_bytes),
            format_row("summaries", lambda result, disk: disk.row_bytes - result.hot.row_bytes),
            format_row("search index", lambda _, disk: disk.index_bytes),
            format_row("**sum, on each replica**", lambda _, disk: disk.mail_bytes),
            format_row("data directory after a restart", lambda _, disk: disk.total_bytes),
            format_row("data directory before the restart", lambda _, disk: disk.running_bytes),
            format_row("**bucket**", lambda each, disk: each.bucket_bytes * (disk is each.cold)),
        ],
    )


def _format_requests(label: str, requests: Counter[str], messages: int) -> Sequence[str]:
    rates = {name: 1_000 * count / messages for name, count in requests.most_common()}
    by_type = ", ".join(f"{name} {rate:,.1f}" for name, rate in rates.items())
    return [label, f"{sum(rates.values()):,.1f}", by_type]


def _format_fetches(fetches: Sequence[FetchTimes]) -> list[str]:
    def format_times(times_ms: Sequence[float]) -> str:
        return f"{median(times_ms):.1f} ({percentile(times_ms, 0.95):.1f})"

    texts = [each for each in fetches if each.size_bytes <= reads.TEXT_MAX_BYTES]
    others = [each for each in fetches if each.size_bytes > reads.TEXT_MAX_BYTES]
    rows = [
        [
            f"{len(group)} messages of {mean(each.size_bytes for each in group) / 1e3:,.0f} KB",
            format_times([each.hot_ms for each in group]),
            format_times([each.cold_ms for each in group]),
            format_times([each.cached_ms for each in group]),
            f"{median(each.cold_ms / each.hot_ms for each in group):.2f}",
        ]
        for group in (texts, others)
        if group
    ]
    headings = ["IMAP FETCH, p50 (p95), ms", "local", "cold", "cached", "cold / local, paired"]
    return figures.table(headings, rows)
