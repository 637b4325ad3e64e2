"""Microbenchmarks of each layer of a delivery (`make bench NAME=micro`)."""
