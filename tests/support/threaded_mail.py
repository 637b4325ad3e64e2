"""Builds messages that refer to each other, and reads the threads that they form."""

from collections import defaultdict

from mailraft.client import MessageView


class DisjointSets:
    """A union-find structure over IDs, which is the model of threads."""

    def __init__(self):
        self._parents = {}

    def find(self, item):
        while item in self._parents:
            item = self._parents[item]
        return item

    def unite(self, items):
        first, *others = {self.find(each) for each in items}
        self._parents.update(dict.fromkeys(others, first))


def make_reply(names):
    """Return a message that has the first name as its subject and ID, and references the others."""
    own, *ancestors = names
    references = " ".join(f"<{each}@example.org>" for each in ancestors)
    return (
        f"Subject: {own}\r\nMessage-ID: <{own}@example.org>\r\nReferences: {references}\r\n\r\n"
    ).encode()


async def read_threads(client, account):
    """Return the concatenated subjects of each thread of an account, all in sorted order."""
    subjects = defaultdict(list)
    async for each in client.iter_search(account, view=MessageView.ENVELOPE):
        subjects[each.thread_id].append(each.derived.envelope.subject)
    return sorted("".join(sorted(each)) for each in subjects.values())


async def store_unlinked_thread(client, account):
    """Store the threads "ab" and "x", expunge the link between a and b, and return the ID of b."""
    appended = await client.append(account, [make_reply(each) for each in ("a", "b", "x", "cab")])
    await client.expunge_messages(account, [appended[-1].message_id])
    return appended[1].message_id
