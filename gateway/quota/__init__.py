"""Quota services of a gateway: the policy server for Postfix, and warnings to users."""
