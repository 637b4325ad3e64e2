"""Communication between nodes: streams, snapshots, authentication, clocks and digests."""
