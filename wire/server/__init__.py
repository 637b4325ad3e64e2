"""Server-side handling of every call: authorization, rate limits, metrics and logs."""
