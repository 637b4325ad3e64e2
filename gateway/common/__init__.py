"""Code that the protocol servers of a gateway share."""
