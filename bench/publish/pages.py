"""Generates docs/figures.md, the README's headline figures and the plots from bench/results."""

from __future__ import annotations

import hashlib
import math
import operator
import re
from pathlib import Path

import jinja2

from bench.figures import ROOT
from bench.publish.catalog import PUBLISHED
from bench.publish.tables import RecordedResult, list_measured, parse_number

HERE = Path(__file__).parent
IMAGES = ROOT / "docs" / "images"
PLOTS = {
    "compare": IMAGES / "comparison.svg",
    "tradeoffs": IMAGES / "consistency-levels.svg",
    "growth": IMAGES / "growth.svg",
    "load": IMAGES / "load.svg",
    "overload": IMAGES / "overload.svg",
}
BEGIN, END = "<!-- Generated from bench/publish/headline.md.j2. -->\n", "<!-- end -->\n"


def render_pages() -> dict[Path, str]:
    """Return the text that each page must have."""
    before, _, rest = (ROOT / "README.md").read_text("utf-8").partition(BEGIN)
    _, end, after = rest.partition(END)
    if not end:
        raise ValueError(f"README.md must contain the lines {BEGIN!r} and {END!r}")
    return {
        ROOT / "README.md": before + BEGIN + _render("headline.md.j2") + END + after,
        ROOT / "docs/figures.md": _render("figures.md.j2"),
    }


def _render(template: str) -> str:
    environment = jinja2.Environment(  # noqa: S701  # The output is Markdown.
        loader=jinja2.FileSystemLoader(HERE),
        undefined=jinja2.StrictUndefined,
        keep_trailing_newline=True,
    )
    environment.filters |= {
        "number": parse_number,
        "whole": lambda value: f"{value:,.0f}",
        "planned": lambda cell: math.ceil(round(parse_number(cell) * 100, 6)) / 100,
    }
    environment.tests["contains"] = operator.contains
    # A new benchmark has no result yet, so its section tests `NAME is defined`.
    results = {name.replace("-", "_"): RecordedResult(name) for name in list_measured()}
    text = environment.get_template(template).render(
        results,
        results=list(results.values()),
        unmeasured=sorted(PUBLISHED.keys() - list_measured()),
        not_measured=lambda name: f"The benchmark `{name}` has no published result yet.",
        is_mixed=len({each.conditions for each in results.values()}) > 1,
    )
    return re.sub(r"\n{3,}", "\n\n", text)


def _format_stamp(name: str) -> str:
    """Identify the inputs of a plot, so that it can be checked without drawing it."""
    inputs = RecordedResult(name).text.encode() + (HERE / "plots.py").read_bytes()
    digest = hashlib.sha256(inputs).hexdigest()[:12]
    return f"<!-- Generated from bench/results/{name}.md ({digest}). -->\n"


def _list_outdated_plots() -> list[str]:
    return [
        name
        for name, path in PLOTS.items()
        if name in list_measured()
        and not (path.exists() and path.read_text("utf-8").endswith(_format_stamp(name)))
    ]


def list_outdated() -> list[Path]:
    """Return the pages and plots that do not match the results."""
    pages = [path for path, text in render_pages().items() if path.read_text("utf-8") != text]
    return pages + [PLOTS[name] for name in _list_outdated_plots()]


def write_all() -> None:
    """Write the pages, and the plots whose inputs have changed."""
    for path, text in render_pages().items():
        path.write_text(text, "utf-8")
    for name in _list_outdated_plots():
        from bench.publish import plots  # Only drawing needs matplotlib.

        PLOTS[name].write_text(plots.draw(RecordedResult(name)) + _format_stamp(name), "utf-8")
