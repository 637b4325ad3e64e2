"""Benchmarks. `python -m bench` lists them, and a full run updates docs/figures.md."""
