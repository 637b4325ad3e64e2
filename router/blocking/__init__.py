"""The blocking driver of the routing core, for threads and gevent."""
