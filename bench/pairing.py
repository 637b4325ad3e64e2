"""Paired measurements: the order of the systems in each round, and ratios with their range."""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Sequence
from statistics import median


def parse_rounds(text: str) -> int:
    """Parse the value of a --rounds option."""
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError("the number of rounds must be a positive integer")
    return int(text)


def order_for_round[T](systems: Iterable[T], number: int) -> list[T]:
    """Return the systems in the order in which round `number` measures them: AB, BA, BA, AB.

    After any even number of rounds, each system has preceded each other one equally often, so a
    machine that drifts favours none. Reversing keeps neighbours together, which rotating would not.
    """
    ordered = list(systems)
    return ordered[::-1] if number % 4 in {1, 2} else ordered


def divide(samples: Sequence[float], baseline: Sequence[float]) -> list[float]:
    """Return the ratio of each round's sample to the baseline's sample of the same round."""
    return [sample / other for sample, other in zip(samples, baseline, strict=True)]


def format_ratio(ratios: Sequence[float], summary: float | None = None) -> str:
    """Format the median of the rounds' ratios, or `summary`, followed by their range."""
    middle = median(ratios) if summary is None else summary
    digits = 3 if middle < 0.1 else 2
    return f"{middle:,.{digits}f} ({min(ratios):,.{digits}f} to {max(ratios):,.{digits}f})"
