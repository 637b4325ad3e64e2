"""The benchmarks that run `mailraft load-test` on a local cluster."""
