"""The rules for passwords, and their conversion from and to a passwd-file."""
