"""The parts common to every mailraft process: settings, logging, probes and startup."""
