"""Measures what each consistency level costs and provides."""
