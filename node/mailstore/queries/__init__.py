"""Read-only queries of the mail state: listings, search, threads and changes."""
