"""Runs the load test with Locust, which must be imported without gevent's monkey patches."""

import os

# The patches would turn the threads of gRPC and of the asyncio event loop into greenlets.
os.environ["LOCUST_SKIP_MONKEY_PATCH"] = "1"
