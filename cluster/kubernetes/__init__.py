"""The tasks that the Helm chart runs as Jobs, because its templates cannot express them."""
