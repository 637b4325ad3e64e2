"""The stored sessions, admins, tokens and login links. Commands use them without aiohttp."""
