"""Code shared by clients, routers and nodes: slots, limits, errors, tokens, bodies and TLS.

This package imports no other mailraft package except the generated stubs and `mailraft.mime`.
"""

from mailraft.wire.moved import install_import_aliases

install_import_aliases()
