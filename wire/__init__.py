"""Code shared by clients, routers and nodes: slots, limits, errors, tokens, bodies, credentials.

It imports no other mailraft package except the generated stubs.
"""

from mailraft.wire.moved import install_import_aliases

install_import_aliases()
