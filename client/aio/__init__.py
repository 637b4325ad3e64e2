"""The asyncio client. After a change, run tools/gen_sync_client.py to regenerate client/sync."""
