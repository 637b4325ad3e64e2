"""The query index: sorted lists of messages and threads, and the thread counts of mailboxes.

Each replica derives it from the records and the change log of an account, so writes do no work for
it (docs/design/storage.md).
"""

import os

# Importing NumPy would start a thread per core for linear algebra, which a node never uses.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
