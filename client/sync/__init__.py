"""The blocking client for threads and greenlets. All but its transport is generated from aio."""
