"""The control plane, the CLI, and the composition root that builds each process."""

import mailraft.wire  # noqa: F401 (installs the import names of earlier releases)
