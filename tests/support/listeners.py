"""Runs a connection handler of the gateway on a loopback port, as the test kit runs its relay."""

from mailraft.cluster.kit.listener import run_listener

__all__ = ["run_listener"]
