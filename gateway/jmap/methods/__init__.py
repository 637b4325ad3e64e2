"""The data types of JMAP and their methods."""
