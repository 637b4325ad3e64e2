"""The asyncio driver of the routing core: connection pool, batching and tunnel."""
