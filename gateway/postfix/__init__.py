"""The servers that Postfix queries: address lookups (socketmap) and SASL authentication."""
