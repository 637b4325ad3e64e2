"""The handlers of AccountService, which creates, reads, updates, deletes and lists accounts."""

from __future__ import annotations

import asyncio

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore import renumber
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.accounts.accounts import INBOX
from mailraft.node.mailstore.accounts.name_pointers import list_forwarding_targets
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import logins, queries
from mailraft.node.mailstore.rights import grants
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, read_levels, stale_routes, validate
from mailraft.node.services.accounts import first_ids, scoped_listing
from mailraft.node.services.accounts.domain_quota import apply_domain_quota
from mailraft.node.services.accounts.logins import check_alias_targets
from mailraft.node.services.accounts.updates import commit_update
from mailraft.node.services.accounts.usage import UsageCalculator
from mailraft.node.services.base import HandlerCall, ResponseBudget
from mailraft.node.services.names.pointers import prepare_name, prepare_targets
from mailraft.node.services.reading import documents
from mailraft.node.services.writing import mutations
from mailraft.v1 import account_pb2 as pb
from mailraft.v1 import error_pb2
from mailraft.wire import errors, feature_levels, metadata, tokens
from mailraft.wire.name_search import is_internal_account
from mailraft.wire.reserved_attributes import ACCOUNT_KINDS
from mailraft.wire.server import access
from mailraft.wire.slots import SLOTS

FREEZE_MAX_MS = 60_000
_UPDATABLE_FIELDS = (
    "quota",
    "quota.max_bytes",
    "quota.max_messages",
    "attributes",
    "undelete_window_ms",
)


class AccountHandler:
    def __init__(self) -> None:
        self._usage = UsageCalculator()

    async def CreateAccount(
        self, request: pb.CreateAccountRequest, call: HandlerCall
    ) -> pb.CreateAccountResponse:
        mutations.validate_request(request)
        account = request.account
        if request.write_options.if_in_state:
            raise validate.bad_field_error(
                "write_options.if_in_state", "must be empty because a new account has no state yet"
            )
        if account.account_id and account.account_id != request.account_id:
            raise validate.bad_field_error(
                "account.account_id", "must be empty or equal account_id"
            )
        validate.check_attributes(account.attributes, "account.attributes", ACCOUNT_KINDS)
        if request.replaced_alias_targets:
            check_alias_targets(request.replaced_alias_targets, "replaced_alias_targets")
        first_ids.check_source(request.source_counters)
        action = command_pb2.CreateAccount(
            account_id=request.account_id,
            quota_bytes=account.quota.max_bytes,
            quota_messages=account.quota.max_messages,
            attributes=convert.to_attribute_records(account.attributes.items()),
            undelete_window_ms=account.undelete_window_ms,
            replaced_alias_targets=request.replaced_alias_targets,
            new_owner=request.new_owner,
        )
        serialized = action.SerializeToString(deterministic=True)
        fingerprint = mutations.compute_fingerprint("create_account", serialized)
        # The default is not part of the fingerprint, because it may change before a retry.
        if not account.HasField("quota"):
            policy = call.node.policy()
            action.quota_bytes = policy.default_max_bytes
            action.quota_messages = policy.default_max_messages
            if request.quota_domain:
                await apply_domain_quota(action, request.quota_domain, call)
        action.pointer_round = await prepare_name(
            call.node,
            request.account_id,
            call.deadline_s,
            list_forwarding_targets(action.attributes),
        )
        if call.node.cluster.feature_level >= feature_levels.UNIQUE_IDS:
            first_ids.set_first_numbers(action, request.source_counters, call.node.stamp_ms())
        result = await mutations.commit_action(
            request, call, "create_account", action, request_fingerprint=fingerprint
        )
        if result.is_pending:
            return pb.CreateAccountResponse(served=result.served)
        return pb.CreateAccountResponse(
            state=result.state,
            served=result.served,
            account=convert.to_account(request.account_id, result.reply.account),
            inbox_id=tokens.format_mailbox_id(INBOX),
        )

    async def GetAccount(
        self, request: pb.GetAccountRequest, call: HandlerCall
    ) -> pb.GetAccountResponse:
        validate.check_account_id(request.account_id)
        try:
            snapshot = await read_levels.read_account(
                request.account_id, request.read_options, call
            )
        except MailstoreError as rejection:
            if rejection.reason == error_pb2.ERROR_REASON_ACCOUNT_NOT_FOUND:
                # This saves an address lookup its GetAlias call for every name that is unused.
                view = call.node.replica_for_account(request.account_id).view
                is_alias = logins.has_alias(view, request.account_id)
                rejection.metadata["is_alias"] = "true" if is_alias else "false"
                if deleted_ms := queries.deletion_time_ms(view, request.account_id):
                    rejection.metadata["deleted_time_ms"] = str(deleted_ms)
            raise
        account, state = await self.describe(snapshot.replica, request.account_id, call)
        # Counting the usage may have let the replica apply more entries.
        snapshot.served.index = snapshot.replica.applied_index
        if call.authorize_read is not None:
            call.authorize_read(snapshot.replica.view)
        counters = pb.IdCounters(
            next_message=snapshot.account.next_message, next_mailbox=snapshot.account.next_mailbox
        )
        return pb.GetAccountResponse(
            state=state, served=snapshot.served, account=account, id_counters=counters
        )

    async def describe(
        self, replica: Replica, account_id: str, call: HandlerCall
    ) -> tuple[pb.Account, str]:
        """Return an account with all of its fields and its state, or raise ACCOUNT_NOT_FOUND."""
        record = await self._usage.read_account(replica, account_id, call)
        account, view = convert.to_account(account_id, record), replica.view
        account.predecessor_deleted_time_ms = queries.get_predecessor_deletion_ms(view, account_id)
        account.last_login_time_ms = logins.get_last_login_ms(view, account_id)
        account.recovered_time_ms = renumber.read_recovery_time_ms(view)
        documents.add_summary(account, view, record)
        account.grants = grants.read_summary(view, account_key_prefix(account_id)).grants
        return account, convert.to_state_token(record)

    async def UpdateAccount(
        self, request: pb.UpdateAccountRequest, call: HandlerCall
    ) -> pb.UpdateAccountResponse:
        mutations.validate_request(request)
        action = _build_update_action(request)
        result = await commit_update(request, call, "update_account", action, request.account.etag)
        if result.is_pending:
            return pb.UpdateAccountResponse(served=result.served)
        record = result.reply.account
        if record.doomed_mailboxes:
            with stale_routes.after_commit():
                replica = call.node.replica_for_account(request.account_id)
                current = await self._usage.read_account(replica, request.account_id, call)
            record.used_messages, record.used_bytes = current.used_messages, current.used_bytes
        return pb.UpdateAccountResponse(
            state=result.state,
            served=result.served,
            account=convert.to_account(request.account_id, record),
        )

    async def DeleteAccount(
        self, request: pb.DeleteAccountRequest, call: HandlerCall
    ) -> pb.DeleteAccountResponse:
        mutations.validate_request(request)
        if request.alias_target:
            check_alias_targets([request.alias_target], "alias_target")
        action = command_pb2.DeleteAccount(
            account_id=request.account_id, force=request.force, alias_target=request.alias_target
        )
        # The round and the level are not part of the fingerprint, because a retry may find others.
        fingerprint = mutations.fingerprint_action("delete_account", action)
        action.record_next_mailbox = call.node.cluster.feature_level >= feature_levels.UNIQUE_IDS
        action.archive_tombstone = call.node.cluster.feature_level >= feature_levels.LEFTOVERS
        if request.alias_target:
            action.pointer_round = await prepare_targets(
                call.node, request.account_id, call.deadline_s, [request.alias_target]
            )
        result = await mutations.commit_action(
            request,
            call,
            "delete_account",
            action,
            if_object=request.etag,
            request_fingerprint=fingerprint,
        )
        # An alias that the caller sets next must get a later millisecond than the deletion.
        await asyncio.sleep(0.001)
        return pb.DeleteAccountResponse(state=result.state, served=result.served)

    async def ListAccounts(
        self, request: pb.ListAccountsRequest, call: HandlerCall
    ) -> pb.ListAccountsResponse:
        """Return a page of the accounts in this node's shards.

        If `shards` is empty, the shards that this node leads are listed, so querying every node
        returns each account once. A requested shard that has no replica on this node is reported as
        unreachable, and the router then queries another node.
        """
        options = request.read_options
        level = read_levels.resolve_read_level(options, call)
        if options.min_state or options.require_replica:
            raise validate.bad_field_error(
                "read_options",
                "min_state and require_replica apply only to requests for a single account",
            )
        local_replicas = {replica.group: replica for replica in call.node.replicas()}
        shards = sorted(set(request.shards)) or sorted(
            group for group, replica in local_replicas.items() if replica.leadership.leading
        )
        chosen = sorted(set(request.shards))
        first_shard, after = tokens.decode_account_position(request.page_token, chosen)
        page = _AccountPage(self._usage, chosen, validate.resolve_page_size(request.page_size))
        for shard in (shard for shard in shards if shard >= first_shard):
            resume = after if shard == first_shard else ""
            replica = local_replicas.get(shard)
            try:
                if replica is None:
                    raise stale_routes.make_error(
                        call.node.cluster, shard, "has no replica on this node"
                    )
                full = await page.add(replica, resume, level, call)
            except errors.UnavailableError:
                if not request.return_partial_success:
                    raise
                page.response.unreachable.append(shard)
                continue
            if full:
                break
        if request.exclude_internal:
            page.remove_internal_accounts()
        return page.response


class _AccountPage:
    """Builds one page of a ListAccounts response, shard by shard."""

    def __init__(self, usage: UsageCalculator, chosen: list[int], count: int) -> None:
        self.response = pb.ListAccountsResponse()
        self._usage, self._chosen, self._remaining = usage, chosen, count
        self._budget = ResponseBudget()

    async def add(
        self, replica: Replica, after: str, level: read_levels.ResolvedReadLevel, call: HandlerCall
    ) -> bool:
        """Add the accounts of one shard that follow `after`, and return whether the page is
        full.
        """
        if not self._remaining:
            return self._set_next_page_token(replica.group, after)
        point = await read_levels.wait_for_level(replica, level, call)
        slots = stale_routes.read_listed_slots(replica, call)
        self.response.served.append(read_levels.make_served(replica, point, call))
        records, next_after = scoped_listing.list_accounts(
            point.view, access.get_scope(), after, self._remaining, slots
        )
        # Tombstones end a step early, but callers may rely on full pages.
        while next_after and len(records) < self._remaining and not access.get_scope().is_limited:
            await call.step.checkpoint()
            if replica.stopped:
                raise replica.lagging_error("it has stopped")
            slots = stale_routes.read_listed_slots(replica, call)
            count = self._remaining - len(records)
            more, next_after = queries.list_accounts(replica.view, next_after, count, slots)
            records += more
        for account_id, stored in records:
            record = stored
            if record.doomed_mailboxes:
                try:
                    record = await self._usage.read_account(replica, account_id, call)
                except MailstoreError:  # The account was deleted while its usage was being counted.
                    after = account_id
                    continue
            account = convert.to_account(account_id, record)
            account.predecessor_deleted_time_ms = queries.get_predecessor_deletion_ms(
                replica.view, account_id
            )
            account.last_login_time_ms = logins.get_last_login_ms(replica.view, account_id)
            if not self._budget.take(account.ByteSize()):
                return self._set_next_page_token(replica.group, after)
            self._remaining -= 1
            self.response.accounts.append(account)
            after = account_id
        if not next_after and slots.stop < SLOTS and metadata.is_routed(call.metadata):
            # Routers up to 0.5.0 look for new shards only when they begin a page.
            return self._set_next_page_token(replica.group + 1, after)
        return bool(next_after) and self._set_next_page_token(replica.group, next_after)

    def remove_internal_accounts(self) -> None:
        accounts = self.response.accounts
        for index in reversed(range(len(accounts))):
            if is_internal_account(accounts[index].account_id):
                del accounts[index]

    def _set_next_page_token(self, shard: int, after: str) -> bool:
        self.response.next_page_token = tokens.encode_account_position(self._chosen, shard, after)
        return True


def _build_update_action(request: pb.UpdateAccountRequest) -> command_pb2.UpdateAccount:
    paths = set(request.update_mask.paths)
    if not (paths or request.HasField("freeze_ms")) or not paths <= set(_UPDATABLE_FIELDS):
        raise validate.bad_field_error(
            "update_mask", f"must contain one or more of: {', '.join(_UPDATABLE_FIELDS)}"
        )
    account = request.account
    action = command_pb2.UpdateAccount(account_id=request.account_id)
    if paths & {"quota", "quota.max_bytes"}:
        action.quota_bytes = account.quota.max_bytes
    if paths & {"quota", "quota.max_messages"}:
        action.quota_messages = account.quota.max_messages
    if "undelete_window_ms" in paths:
        action.undelete_window_ms = account.undelete_window_ms
    if request.HasField("freeze_ms"):
        if request.freeze_ms > FREEZE_MAX_MS:
            raise validate.bad_field_error("freeze_ms", f"must be at most {FREEZE_MAX_MS}")
        action.freeze_ms = request.freeze_ms
    if "attributes" in paths:
        validate.check_attributes(account.attributes, "account.attributes", ACCOUNT_KINDS)
        action.set_attributes = True
        action.attributes.extend(convert.to_attribute_records(account.attributes.items()))
    return action
