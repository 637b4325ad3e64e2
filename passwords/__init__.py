"""Password hashes, which a node verifies and which account tools create and check."""
