"""Interruptible computations, for callers that must not block an event loop.

A function that returns `Steps` is a generator. It yields after each bounded piece of work, and its
return value is the result. The caller decides whether to pause between the steps.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator

type Steps[T] = Generator[None, None, T]


def run_steps[T](steps: Steps[T]) -> T:
    """Run a stepwise computation without interruption, and return its result."""
    try:
        while True:
            next(steps)
    except StopIteration as finished:
        result: T = finished.value
        return result


async def run_steps_paced[T](steps: Steps[T], checkpoint: Callable[[], Awaitable[None]]) -> T:
    """Run a stepwise computation, awaiting `checkpoint` before each step, and return its result."""
    try:
        while True:
            await checkpoint()
            next(steps)
    except StopIteration as finished:
        result: T = finished.value
        return result
