"""Runs the load test with Locust, which must be imported without gevent's monkey patches."""

import os
import warnings

# The patches would turn the threads of gRPC and of the asyncio event loop into greenlets.
os.environ["LOCUST_SKIP_MONKEY_PATCH"] = "1"

# Locust enables warnings about its own deprecated imports, on which an operator cannot act.
# Its filter would override ours, so the warnings are recorded and discarded.
with warnings.catch_warnings(record=True):
    import locust  # noqa: F401
