"""The Python client of the test kit (`mailraft test-kit`), which docs/testing.md describes.

The module `fixtures` is its pytest plugin.
"""

from mailraft.client.testing.kit import CapturedMessage, KitClient, KitError
from mailraft.client.testing.process import start_kit

__all__ = ["CapturedMessage", "KitClient", "KitError", "start_kit"]
