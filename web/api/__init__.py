"""The provisioning API, and the endpoint that Roundcube calls."""
