"""Builds the protobuf records of a message from the results of the parsers in mailraft.mime."""
