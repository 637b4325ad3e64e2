"""The documents of accounts: their names, their rows, and the commands that change them."""
