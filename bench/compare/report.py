"""Formats the results of a comparison as Markdown tables."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from statistics import median

from bench import figures
from bench.compare.results import ComparisonScale, Results, TimedRun
from bench.compare.rows import MAILRAFT, PEERS, ComparisonRow, Samples

NAMES = {
    "mailraft": "mailraft",
    "there": "the other tree",
    "etcd": "etcd",
    "postgres": "PostgreSQL",
    "nats": "NATS",
    "dovecot": "Dovecot",
    "direct": "direct",
    "plain": "plain text",
}
NOTHING = "–"
# These systems store opaque bytes and do not parse messages.
OPAQUE = ("etcd", "postgres", "nats")


def save(rows: Sequence[ComparisonRow], results: Results) -> None:
    """Write the results so far to build/compare.md."""
    directory = figures.ROOT / "build"
    directory.mkdir(exist_ok=True)
    (directory / "compare.md").write_text(markdown(rows, results), "utf-8")


def publish(rows: Sequence[ComparisonRow], results: Results) -> None:
    """Replace the comparison section of docs/figures.md."""
    figures.write("compare", list(section(rows, results)))


def section(rows: Sequence[ComparisonRow], results: Results) -> Iterator[str]:
    """Yield the lines of the comparison section: all figures, then the ratios."""
    yield from _head(results)
    yield figures_table(rows, results.samples, (MAILRAFT, *PEERS))
    yield from (f"Not measured: {name}: {reason}\n" for name, reason in results.failed.items())
    yield "Each ratio is mailraft's figure divided by the baseline's, paired by round:\n"
    yield from ratios_table(rows, results.samples)


def ratios_table(rows: Sequence[ComparisonRow], samples: Samples) -> list[str]:
    """Return a table of the ratio of mailraft to each row's baseline, if both were measured."""
    lines = []
    for row in rows:
        by_peer = samples.get(row.name, {})
        if by_peer.get(MAILRAFT) and by_peer.get(row.baseline):
            baseline = NAMES[row.baseline] + (" (opaque bytes)" if row.baseline in OPAQUE else "")
            ratio = row.ratio(by_peer[MAILRAFT], by_peer[row.baseline])
            lines.append((row.title, baseline, f"{ratio:.2f}"))
    return figures.table(("", "baseline", "ratio"), lines)


def _head(results: Results) -> Iterator[str]:
    yield figures.format_provenance("make bench NAME=compare")
    yield f"Systems: {'; '.join(results.peers.values())}."
    yield ""


def markdown(rows: Sequence[ComparisonRow], results: Results) -> str:
    parts = (
        *_head(results),
        *(
            []
            if results.scale == ComparisonScale()
            else ["**This was a quick run, which is too short to be reliable.**\n"]
        ),
        *ratios_table(rows, results.samples),
        "",
        *(f"Not measured: {name}: {reason}\n" for name, reason in results.failed.items()),
        figures_table(rows, results.samples, NAMES),
        "CPU time covers all processes of a system. Disk bytes are measured at the device:\n",
        costs_table(results.slices),
    )
    return "\n".join(parts)


def ratios(rows: Sequence[ComparisonRow], samples: Samples) -> Iterator[str]:
    """Yield each row's ratio to the other checkout, with its range over the rounds."""
    for row in rows:
        samples_by_peer = samples.get(row.name, {})
        if MAILRAFT in samples_by_peer and "there" in samples_by_peer:
            mailraft_samples, other_samples = samples_by_peer[MAILRAFT], samples_by_peer["there"]
            rounds = [
                sample / other
                for sample, other in zip(mailraft_samples, other_samples, strict=False)
            ]
            ratio_text = (
                f"{row.ratio(mailraft_samples, other_samples):.2f} ({min(rounds):.2f} to "
                f"{max(rounds):.2f})"
            )
            yield f"{row.title}, {row.unit}: {ratio_text} times the other tree's"


def figures_table(rows: Sequence[ComparisonRow], samples: Samples, peers: Iterable[str]) -> str:
    """Return a table with one line per row and one column per measured peer.

    Any other baseline of a row is shown in parentheses after mailraft's figure.
    """
    columns = [
        name
        for name in peers
        if any(name in samples_by_peer for samples_by_peer in samples.values())
    ]
    lines = (
        (f"{row.title}, {row.unit}", *_cells(row, samples_by_peer, columns))
        for row in rows
        if (samples_by_peer := samples.get(row.name))
    )
    return "\n".join(figures.table(["", *(NAMES[name] for name in columns)], lines)) + "\n"


def _cells(
    row: ComparisonRow, samples_by_peer: Mapping[str, Sequence[float]], columns: Sequence[str]
) -> Iterator[str]:
    baselines = [name for name in samples_by_peer if name not in columns]
    for name in columns:
        bracket = "".join(
            f" ({NAMES[each]} {_format_samples(row, samples_by_peer[each])})" for each in baselines
        )
        yield _format_samples(row, samples_by_peer.get(name)) + (
            bracket if name == MAILRAFT else ""
        )


def _format_samples(row: ComparisonRow, samples: Sequence[float] | None) -> str:
    return f"{row.summarize(samples):,.{row.digits}f}" if samples else NOTHING


def costs_table(slices: Mapping[str, Mapping[str, Sequence[TimedRun]]]) -> str:
    """Return a table of the median costs for each workload and peer."""
    heads = (
        *(
            "workload, peer",
            "per second (slowest, fastest)",
            "p50",
            "p99",
            "server CPU s per 1,000",
        ),
        *("disk bytes per unit", "client CPU, cores", "calls failed"),
    )
    lines = (
        (f"{name}, {NAMES[peer]}", *_costs(each))
        for name, samples_by_peer in slices.items()
        for peer, each in samples_by_peer.items()
        if each  # The client may have failed in its first slice.
    )
    return "\n".join(figures.table(heads, lines)) + "\n"


def _costs(slices: Sequence[TimedRun]) -> Iterator[str]:
    rates = sorted(each.done.per_s for each in slices)
    yield f"{median(rates):,.0f} ({rates[0]:,.0f} to {rates[-1]:,.0f})"
    yield f"{median(each.done.p50_ms for each in slices):.2f} ms"
    yield f"{median(each.done.p99_ms for each in slices):.1f} ms"
    yield f"{median(each.cpu_s_per_1000 for each in slices):.3f}"
    written = [each.written_per_unit for each in slices if each.written_per_unit is not None]
    yield f"{median(written):,.0f}" if written else NOTHING
    yield f"{median(each.done.client_cpu_s / each.done.took_s for each in slices):.2f}"
    yield f"{sum(each.done.failed for each in slices):,}"
