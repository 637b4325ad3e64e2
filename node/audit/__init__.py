"""The deletion log, in which the leader of a shard records who has removed mail.

The record is made where a command enters the replica, and not in the handlers. Calls, batch items,
forwarded calls and maintenance tasks all pass that point, and it learns the outcome even if the
caller has cancelled its call.

The log is not replicated. Records in the store would cost every deletion a write on all replicas,
would need a feature level, and would vanish with the account that they concern.
"""
