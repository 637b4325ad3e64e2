"""The benchmark of cold storage: disk space, requests, latency and behaviour under faults."""
