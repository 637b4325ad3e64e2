"""The native core: an optional C++ fast path for a node's most common work
(docs/design/storage.md).

- `apply` applies the deliveries, appends, keyword changes, moves and changes of documents in a log
  entry, and returns the rows, the digest input and the responses. Python handles other commands,
  rejected commands, retried requests, `if_in_state`, uploaded messages, and documents whose names
  are very long or not ASCII.
- `check` and `commands` validate a run of deliveries and build their log commands. Between the two
  calls, Python finds the shard of each recipient, and decompresses and hashes the messages. Python
  handles invalid deliveries, large messages, metadata that the caller has derived, and recipients
  that specify mailboxes, keywords or a blob.
- `derive` parses the envelope, thread IDs, preview and attachments of a message. Python handles
  malformed fields and bodies, and charsets other than UTF-8 and Latin-1.
- `results` builds the result for each recipient. Python builds those of rejected deliveries.

The core does not access the database. It returns the keys of the rows that it needs, and is called
again with those rows: deliveries take two calls, and a change by UID takes up to five. It reads all
input through one bounds-checked cursor, and release builds also check array indexes.

Whenever a test calls the core in its own process, tests/support/native_comparison.py compares the
output with that of Python. `make fuzz-native` does the same under the sanitizers.

Hashing and compression stay outside the core, because their packages are already native. Rejecting
invalid requests in the core would duplicate every error message.

Compiling the Python code with mypyc would gain little, because most of its time goes to attribute
access, protobuf objects and RocksDB.
"""
