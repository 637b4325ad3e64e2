"""The native core: C++ that does the usual work of a node faster (docs/decisions/0026)."""
