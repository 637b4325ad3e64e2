"""The rules and the stored records of the mail that accounts send."""
