"""The storage engine, based on RocksDB.

This is the only package that imports rocksdict. All key encodings of a node are in keys.py.
"""
