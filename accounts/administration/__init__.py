"""Changes accounts on behalf of a caller who may be limited to some domains.

The web pages and the provisioning API both use this package, so that it is the only place where
the authority of a caller is enforced.
"""
