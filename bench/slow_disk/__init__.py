"""The latency of deliveries while background work reads from a slow disk."""
