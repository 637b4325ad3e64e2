"""The native core: an optional C++ fast path for a node's most common work
(docs/design/storage.md).
"""
