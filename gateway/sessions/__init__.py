"""The sessions of mail clients, from their login until they or an administrator end them."""
