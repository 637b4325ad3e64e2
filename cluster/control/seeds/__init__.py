"""Lets nodes with identical settings create and join a cluster through a list of seeds.

- volume.py: what a data directory records about its node.
- probing.py: the calls to other nodes.
- joining.py: the rules by which a starting node serves, registers or waits.
- founding.py: the rules by which a cluster is created.
- waiting.py: the node and its gRPC server until it may serve.
- registration.py: the seed service of a serving node.
- seeded_node.py: the life cycle that combines them.
"""
