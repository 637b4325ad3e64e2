"""The documents of accounts: their names, their rows, and the commands that change them.

A write takes a MODSEQ of the account, from which the etag is derived. Session reads, `if_in_state`
and incarnations therefore cover documents, and no etag is reused. The change feed reports documents
only on request, because older clients do not know them and IDLE has no reason to wake up for them.

GetAccount returns an etag per collection. LMTP makes that call at RCPT anyway, so it validates its
cached scripts without another call, and a vacation reply does not invalidate them.

Expiry takes effect before the purge. The time of a purge is rounded up, so that documents that
expire close together share a command. The due index is ordered by collection and then by time, so a
poll costs one seek per collection, whatever the number of accounts or the backlog elsewhere.

Content is not stored as message bodies are, although that would keep it out of compactions. Most
documents are small or short-lived, and bodies need reference counts and a grace period.
"""
