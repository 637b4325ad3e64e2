"""Benchmarks. `python -m bench` lists them, and bench/README.md describes their methods."""
