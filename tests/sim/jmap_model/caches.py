"""The caches of a client that reads once, and then follows only /changes and /queryChanges."""

from __future__ import annotations

from tests.sim.jmap_model.clients import ResynchronizationError
from tests.sim.jmap_model.model import PROPERTIES, check_objects, describe_objects


class FollowedObjects:
    """All objects of one data type (RFC 8620 section 5.2). A call that fails changes nothing."""

    def __init__(self, kind, max_changes, report, log):
        self._kind = kind
        self._max_changes = max_changes
        self._report = report
        self._log = log
        self._name = f"the {kind} cache with maxChanges {max_changes}"
        self._state = ""
        self._objects = {}

    async def load(self, client):
        """Read all objects."""
        self._state, self._objects = await self._get(client, None)

    async def advance(self, client):
        """Apply one page of changes, and return whether there are more."""
        method = f"{self._kind}/changes"
        page = await client.call(method, sinceState=self._state, maxChanges=self._max_changes)
        self._log(f"{self._name}: {page}")
        ids = page["created"] + page["updated"] + page["destroyed"]
        self._report.check(len(ids) <= self._max_changes, f"too many changes: {page}")
        _, created = await self._get(client, page["created"])
        _, updated = await self._get(client, page["updated"], page.get("updatedProperties"))
        # The store reports a Thread by whether it exists now, which may be after the page.
        if self._kind != "Thread":
            is_new = self._objects.keys().isdisjoint(page["created"])
            self._report.check(is_new, f"an object was updated before it was created: {page}")
        updated = {key: self._objects.get(key, {}) | each for key, each in updated.items()}
        for each in page["destroyed"]:
            self._objects.pop(each, None)
        self._objects |= created | updated
        self._state = page["newState"]
        self._report.events[f"calls of {method}"] += 1
        return page["hasMoreChanges"]

    async def check(self, client, snapshot):
        """Compare the cache with the model and with a new read."""
        state, served = await self._get(client, None)
        expected = describe_objects(snapshot, self._kind)
        check_objects(self._report, served, expected, f"{self._kind}/get and the model")
        check_objects(self._report, self._objects, served, f"{self._name} and the server")
        self._report.check_equal(self._state, state, f"the state of {self._name}")

    async def _get(self, client, ids, properties=None):
        if ids == []:
            return self._state, {}
        properties = properties or PROPERTIES[self._kind]
        result = await client.call(f"{self._kind}/get", ids=ids, properties=properties)
        return result["state"], {each["id"]: each for each in result["list"]}


class FollowedQuery:
    """The whole result of one ModelQuery (RFC 8620 section 5.6)."""

    def __init__(self, query, report, log):
        self.query = query
        self._report = report
        self._log = log
        self._name = f"{query.kind}/query {query.arguments}"
        self._state = ""
        self._ids = []
        self._refusal = None

    async def load(self, client):
        """Read the result."""
        self._state, self._ids = await self._read(client)

    async def advance(self, client):
        """Apply all changes, and return False because they have no pages."""
        if self._refusal:
            return False
        method = f"{self.query.kind}/queryChanges"
        try:
            changes = await client.call(
                method, sinceQueryState=self._state, calculateTotal=True, **self.query.arguments
            )
        except ResynchronizationError as error:
            await self.load(client)
            self._refusal = error
            self._report.resynchronizations += 1
            return False
        self._log(f"{self._name}: {changes}")
        self._ids = [each for each in self._ids if each not in changes["removed"]]
        for each in changes["added"]:
            self._ids.insert(each["index"], each["id"])
        self._report.check_equal(len(self._ids), changes["total"], f"the total of {self._name}")
        self._state = changes["newQueryState"]
        self._report.events[f"calls of {method}"] += 1
        return False

    async def check(self, client, snapshot):
        """Compare the result with the model and with a new query."""
        state, served = await self._read(client)
        expected = self.query.evaluate(snapshot)
        self._report.check_equal(served, expected or [], self._name)
        self._report.check_equal(self._ids, served, f"the cache of {self._name}")
        if self._refusal:
            # A resynchronization would hide lost changes, so only a deleted mailbox justifies it.
            self._report.check(expected is None, f"needless resynchronization: {self._refusal}")
        else:
            self._report.check_equal(self._state, state, f"the state of {self._name}")

    async def _read(self, client):
        result = await client.call(f"{self.query.kind}/query", **self.query.arguments)
        return result["queryState"], result["ids"]
