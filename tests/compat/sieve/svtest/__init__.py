"""A runner for the .svtest files of Pigeonhole's test suite, which are read from a checkout."""
