"""An account's Sieve scripts, and what they remember between deliveries."""
