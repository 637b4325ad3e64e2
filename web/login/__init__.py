"""The pages that log in and out, and those of the second factor."""
