"""Turns one description of a mail server into a bundle for each host, and installs a bundle."""
