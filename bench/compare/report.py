"""Formats the results of a comparison as Markdown tables."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import median

from bench import figures
from bench.compare.other_tree import OTHER_TREE
from bench.compare.results import Results, TimedRun
from bench.compare.rows import GROUPS, MAILRAFT, NO_INDEX, ON_DEMAND, PEERS, ComparisonRow, Samples
from bench.pairing import divide, format_ratio

SECTIONS = {
    "rotation": "compare",
    "standalone": "compare-standalone",
    "failovers": "compare-failovers",
}
NAMES = {
    "mailraft": "mailraft",
    OTHER_TREE: "the other tree",
    NO_INDEX: "no index",
    ON_DEMAND: "mailraft, indexing on demand",
    "etcd": "etcd",
    "postgres": "PostgreSQL",
    "nats": "NATS",
    "dovecot": "Dovecot",
    "dovecot-dsync": "Dovecot with a replica",
    "dovecot-fts": "Dovecot with a full-text index",
    "direct": "direct",
    "plain": "plain text",
}
NOTHING = "–"
# These systems store opaque bytes and do not parse messages.
OPAQUE = ("etcd", "postgres", "nats")


def save(rows: Sequence[ComparisonRow], results: Results) -> None:
    """Write the results so far to build/compare.md."""
    figures.save_report("compare", markdown(rows, results))


def publish(group: str, results: Results) -> None:
    """Record the result of a group of rows."""
    command = f"make bench NAME=compare ROWS={group}"
    if group == "standalone":
        command += f" MESSAGES={results.scale.stored_messages}"
    figures.write(SECTIONS[group], list(section(GROUPS[group], results, command)))


def section(rows: Sequence[ComparisonRow], results: Results, command: str) -> Iterator[str]:
    """Yield the lines of a section: all figures, then the ratios. Another checkout is left out."""
    samples = {
        name: {peer: each for peer, each in by_peer.items() if peer != OTHER_TREE}
        for name, by_peer in results.samples.items()
        if any(row.name == name for row in rows)
    }
    measured = {peer for by_peer in samples.values() for peer in by_peer}
    peers = {peer: title for peer, title in results.peers.items() if peer in measured}
    yield from format_head(replace(results, peers=peers), command)
    if any(row in GROUPS["failovers"] for row in rows):
        yield f"Failovers of each kind: {results.scale.failovers}.\n"
    yield figures_table(rows, samples, (MAILRAFT, *PEERS))
    yield from _list_problems(rows, results)
    yield "Each ratio is mailraft's figure divided by the baseline's, with the rounds' range:\n"
    yield from ratios_table(rows, samples)


def ratios_table(rows: Sequence[ComparisonRow], samples: Samples) -> list[str]:
    """Return a table of the ratio of mailraft to each row's baseline, if both were measured."""
    lines = []
    for row in rows:
        by_peer = samples.get(row.name, {})
        if by_peer.get(MAILRAFT) and by_peer.get(row.baseline):
            baseline = NAMES[row.baseline] + (" (opaque bytes)" if row.baseline in OPAQUE else "")
            lines.append((row.title, baseline, _format_ratio(row, by_peer, row.baseline)))
    return figures.table(("", "baseline", "ratio"), lines)


def other_tree_table(rows: Sequence[ComparisonRow], samples: Samples) -> list[str]:
    """Return a table of the ratio of this checkout to the other one, for each measured row."""
    lines = (
        (
            f"{row.title}, {row.unit}",
            _format_ratio(row, by_peer, OTHER_TREE) if OTHER_TREE in by_peer else "absent",
        )
        for row in rows
        if MAILRAFT in (by_peer := samples.get(row.name, {}))
    )
    return figures.table(("", "this tree divided by the other tree"), lines)


def _format_ratio(row: ComparisonRow, by_peer: Mapping[str, Sequence[float]], baseline: str) -> str:
    ours, theirs = by_peer[MAILRAFT], by_peer[baseline]
    return format_ratio(divide(ours, theirs), row.ratio(ours, theirs))


def format_head(results: Results, command: str) -> Iterator[str]:
    scale = results.scale
    yield figures.format_provenance(command)
    yield f"Systems: {'; '.join(results.peers.values())}."
    yield f"Rounds: {scale.rounds} of {scale.slice_s:g} s. Mail: {results.mail}."
    yield ""


def _list_problems(rows: Sequence[ComparisonRow], results: Results) -> Iterator[str]:
    for row in rows:
        if row.name in results.failed:
            yield f"Not measured: {row.name}: {results.failed[row.name]}\n"
    for peer in sorted(results.unfinished):
        yield f"The deferred work of {NAMES[peer]} did not finish in time and disturbed others.\n"


def markdown(rows: Sequence[ComparisonRow], results: Results) -> str:
    """Return the complete report, which also has the costs and any other checkout."""
    parts = list(format_head(results, "make bench NAME=compare"))
    if results.scale.quick:
        parts.append("**This was a quick run, which is too short to be reliable.**\n")
    parts += [*ratios_table(rows, results.samples), ""]
    if OTHER_TREE in results.peers:
        parts += [*other_tree_table(rows, results.samples), ""]
    parts += [
        *_list_problems(rows, results),
        figures_table(rows, results.samples, NAMES),
        "CPU time covers all processes of a system. Disk bytes are measured at the device.",
        "Deferred work is measured only for the workloads that have disk bytes:\n",
        costs_table(results.slices),
    ]
    return "\n".join(parts)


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
    """Return a table of the median costs for each workload and peer.

    For the CPU use of the other systems it has the maximum, which reveals a disturbed slice.
    """
    heads = (
        *("workload, peer", "per second (slowest, fastest)", "p50", "p99"),
        *("server CPU s per 1,000", "deferred part", "deferred work, s", "disk bytes per unit"),
        *("client CPU, cores", "other systems, cores", "calls failed"),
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
    yield f"{median(1000 * each.deferred.cpu_s / each.done.units for each in slices):.3f}"
    yield f"{median(each.deferred.took_s for each in slices):.1f}"
    written = [each.written_per_unit for each in slices if each.written_per_unit is not None]
    yield f"{median(written):,.0f}" if written else NOTHING
    yield f"{median(each.done.client_cpu_s / each.done.took_s for each in slices):.2f}"
    yield f"{max(each.others_cores for each in slices):.2f}"
    yield f"{sum(each.done.failed for each in slices):,}"
