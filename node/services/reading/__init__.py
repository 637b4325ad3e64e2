"""RPC handlers that read messages: listings, bodies, MIME structure, threads and search."""
