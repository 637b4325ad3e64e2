"""Protobuf definitions of node-to-node messages and stored data. Clients must not use them."""
