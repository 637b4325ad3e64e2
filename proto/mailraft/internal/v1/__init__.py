"""Generated protobuf code for Raft log entries, stored records and peer messages."""
