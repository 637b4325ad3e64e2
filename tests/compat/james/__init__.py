"""Runs the ACL and sharing scripts of Apache James, which are read from a checkout."""
