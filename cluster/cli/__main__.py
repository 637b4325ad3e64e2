"""Runs the CLI as `python -m mailraft.cluster.cli`, without the console script."""

from mailraft.cluster.cli import main

main()
