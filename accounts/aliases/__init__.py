"""The rules for aliases, and their conversion from and to the tables of Postfix."""
