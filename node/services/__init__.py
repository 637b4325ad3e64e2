"""The gRPC handlers of a node, which validate a request, call a shard and translate errors.

`register()` adds the handlers to a gRPC server. It takes an implementation of `Shards`, which gives
access to the node's replicas, and one of `Maps`, which gives access to the cluster map.
"""

from mailraft.node.services import base
from mailraft.node.services.cluster import Maps
from mailraft.node.services.register import register

Shards = base.NodeBackend

__all__ = ["Maps", "Shards", "register"]
