"""The query index: sorted lists of messages and threads, and the thread counts of mailboxes.

Each replica derives it from the records and the change log of an account, so writes do no work for
it (docs/design/storage.md).

A row of an account's table holds a message's thread, times, size and UIDs, a hash of its sender,
and a label for its keywords and mailboxes. Orders by text add columns of sort keys, which all lists
of the account share. A list is a sorted array of row numbers. A long build runs in turns, between
which the account's other lists are served, and a call that would start too many large builds gets
OVERLOADED. A table is validated like the search index (search_index/history.py), and is also built
again after a new parser has parsed the account.

The same table sorts for QueryMessages, SearchMessages and IMAP SORT. For an order by text, it keeps
the distinct sort keys in order, and compares their ranks. The keys of subjects and senders are
saved with the table of a large account, so a restart does not lose them. IMAP has other keys (RFC
5256), which its first SORT reads. A gateway sorts fewer than 200 messages itself, and any number if
a node is too old or overloaded.

Replicated indexes were rejected. They would add rows to every delivery and need a migration, and
would still give no positions or totals for a filter. Tables in SQLite would count the rows of a
list for each position and total.
"""

import os

# Importing NumPy would start a thread per core for linear algebra, which a node never uses.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
