"""The file formats of a backup store and their checksums."""
