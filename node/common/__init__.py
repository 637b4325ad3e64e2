"""Types and utilities that all layers of a node share."""
