"""Reads the pages of the manual, and checks their links and the names that they use."""
