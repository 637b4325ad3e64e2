"""Measures how much one busy user delays a quiet one.

callers.py has a caller for each protocol, workloads.py the busy users, and run.py the measurement.
"""
