"""A ManageSieve server (RFC 5804), through which users upload and activate their Sieve scripts."""
