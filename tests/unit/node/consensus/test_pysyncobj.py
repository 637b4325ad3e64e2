"""The installed pysyncobj has the version, private names and globals that mailraft relies on."""

from __future__ import annotations

import inspect
from importlib.metadata import version

import pytest
from pysyncobj import syncobj  # noqa: TID251

from mailraft.node.consensus import raft

METHODS_CALLED = (
    "_SyncObj__onMessageReceived",
    "_SyncObj__setCurrentTerm",
    "_applyCommand",
    "_checkCommandsToApply",
    "_onTick",
    "doTick",
)
GLOBALS_REPLACED = (
    "monotonicTime",
    "random",
    "pickle",
    "PIPE_NOTIFIER_ENABLED",
    "createPoller",
    "createJournal",
)


def test_version_is_the_one_that_was_read() -> None:
    """The installed version is the one that was reviewed; another needs a new source review."""
    assert version("pysyncobj") == raft.PYSYNCOBJ_VERSION


@pytest.mark.parametrize("name", [*METHODS_CALLED, *raft.REPLACED])
def test_methods_that_are_called_or_replaced_exist(name: str) -> None:
    """A renamed private method must not silently leave a correction without effect."""
    assert callable(getattr(syncobj.SyncObj, name))


@pytest.mark.parametrize("name", raft.REPLACED)
def test_every_listed_method_is_replaced(name: str) -> None:
    """Raft overrides every method that REPLACED lists."""
    assert getattr(raft.Raft, name) is not getattr(syncobj.SyncObj, name)


def test_attributes_are_set_by_the_constructor() -> None:
    """Every private attribute that Raft exposes is set by pysyncobj's constructor."""
    source = inspect.getsource(syncobj.SyncObj.__init__)
    aliases = [
        value for value in vars(raft.Raft).values() if isinstance(value, raft.PrivateAttribute)
    ]
    assert len(aliases) > 10
    for alias in aliases:
        assert f"self.{alias.mangled.removeprefix('_SyncObj')} = " in source, alias.mangled


@pytest.mark.parametrize("name", GLOBALS_REPLACED)
def test_module_globals_are_replaced(name: str) -> None:
    """The clock, randomness, journal, poller and pickle module of pysyncobj are all replaced."""
    assert getattr(syncobj, name) in (
        raft.environment,
        raft.environment.monotonic,
        False,
    ) or getattr(syncobj, name).__module__.startswith("mailraft")


def test_pysyncobj_cannot_unpickle() -> None:
    """Data that reaches pysyncobj's pickle module raises an error instead of being executed."""
    with pytest.raises(RuntimeError, match="which mailraft disables"):
        syncobj.pickle.loads(b"cos\nsystem\n(S'true'\ntR.")
