"""The authenticated connections of a gateway, which an administrator can list and end."""
