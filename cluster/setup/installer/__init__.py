"""Installs a bundle on a host.

This package is copied into each bundle and runs before mailraft is installed, so it imports only
the standard library and its own modules.
"""
