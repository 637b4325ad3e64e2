"""The documents from which mail clients configure themselves.

They depend only on the request and the settings, so they cannot reveal whether an account exists.
"""
