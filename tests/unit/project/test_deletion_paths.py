"""No RPC and no log command can delete mail without a record in the deletion log.

If a test here fails, decide whether the new code removes mail or changes how long it is kept. If
it does, describe its command in node/audit/actions.py and add its request to wire/deletions.py.
"""

import ast
from pathlib import Path

from google.protobuf import message_factory

from mailraft.internal.v1 import command_pb2, meta_pb2
from mailraft.node.audit import actions
from mailraft.v1 import admin_pb2
from mailraft.wire import deletions, method_policies

NODE = Path(__file__).parents[3] / "node"
COMMANDS_THAT_KEEP_MAIL = {
    *("deliver", "read_barrier", "modify_keywords", "update_memberships", "move_messages"),
    *("copy_messages", "undelete_messages", "collect_bodies", "begin_upload", "upload_part"),
    *("drop_upload", "set_password", "set_alias", "derive_again", "write_documents", "split"),
    *("record_login", "cold", "reset_request_count", "update_name_pointers", "set_rights"),
    "remove_leftovers",
    *("adjust_clock", "start_feed", "bootstrap", "admit_node", "set_node_state", "record_shard"),
    *("begin_job", "advance_job", "describe_node", "enable_level", "record_forced"),
    *("record_split", "set_node_weight", "register_node", "revoke_certificates"),
    "unrevoke_certificates",
}
TASKS_WITHOUT_A_RECORD = {
    # These tasks complete a deletion that has a record.
    *("CLEAR_MAILBOX", "CLEAR_ACCOUNT", "FORGET_EXPUNGED", "PURGE_MAILBOX"),
    *("UNSPECIFIED", "TRIM_CHANGES", "EXPIRE_UPLOADS", "PURGE_DOCUMENTS", "MERGE_THREADS"),
}
RPCS_THAT_KEEP_MAIL = {
    *("WriteDocuments", "SetPassword", "DeletePassword", "DisableAccount", "EnableAccount"),
    *("RecordLogin", "SetAlias", "DeleteAlias", "DeliverMessages", "ModifyKeywords", "SetRights"),
    *("UpdateMemberships", "MoveMessages", "CopyMessages", "UndeleteMessages"),
}
# A function that calls one of these removes a message, its body or its place in a mailbox.
REMOVALS = {
    *("destroy", "remove_message", "_remove_message", "purge", "_release_references"),
    *("release_references", "blobs.release", "memberships.leave", "memberships.drop_index"),
    *("set_rule", "mailbox_change.clear", "account_delete.clear"),
}
# The value is the action whose record covers the function, or the reason why none is needed.
REMOVING_FUNCTIONS = {
    "account_delete.clear": "delete_account",
    "account_delete.release_references": "delete_account",
    "accounts._add_mailbox": "create_mailbox",
    "delivery.append": "append",
    "early_purge.purge": "purge_expunged",
    "expiry.expire": "expire_messages",
    "expunge._release_references": "its callers are listed",
    "expunge.destroy": "its callers are listed",
    "expunge.expunge": "expunge_messages",
    "expunge.purge": "its callers are listed",
    "expunge.purge_expired": "the expunge of each message has a record",
    "expunge.remove_message": "its callers are listed",
    "mailbox_change._remove_message": "delete_mailbox",
    "mailbox_change.clear": "delete_mailbox",
    "mailbox_change.delete": "delete_mailbox",
    "mailbox_change.update": "update_mailbox",
    "moves._update_one": "the message stays in another mailbox",
    "moves.move": "the message stays in another mailbox",
    "pruning._prune_accounts": "the other shard of the split has the mail",
    "retention.apply": "do_chore",
    "run_task._clear_account": "delete_account",
    "run_task._clear_mailbox": "delete_mailbox",
    "selection.edit": "delete_mailbox",
}


def test_every_log_command_is_recorded_or_keeps_mail():
    """The recorder sees every command that a leader proposes, but knows only those in its table."""
    kinds = (command_pb2.Command, meta_pb2.MetaCommand)
    names = {
        each.name for kind in kinds for each in kind.DESCRIPTOR.oneofs_by_name["action"].fields
    }
    assert names - COMMANDS_THAT_KEEP_MAIL == actions.DESCRIBERS.keys()
    values = command_pb2.ChoreKind.DESCRIPTOR.values
    tasks = {each.name.partition("_KIND_")[2] for each in values}
    assert tasks - TASKS_WITHOUT_A_RECORD == {"APPLY_RETENTION"}


def test_every_rpc_names_its_origin_or_keeps_mail():
    """Gateways and routers pass the origin on only for the requests that may delete mail."""
    unclassified = set()
    for path, method in method_policies.load_methods(method_policies.PUBLIC_PACKAGE).items():
        fields = method.descriptor.input_type.fields_by_name
        # A gateway serves its RPCs with the others.
        if "write_options" not in fields or path in method_policies.load_gateway_methods():
            continue
        request = message_factory.GetMessageClass(method.descriptor.input_type)()
        if "replace_message_id" in fields:
            request.replace_message_id = "M1"
        if not deletions.may_delete(request):
            unclassified.add(method.descriptor.name)
    assert unclassified == RPCS_THAT_KEEP_MAIL


def test_every_setting_of_retention_is_recorded():
    """The names of such settings contain the terms for removing and restoring mail."""
    terms = ("expunge", "delete", "purge", "expir", "retention")
    names = admin_pb2.Settings.DESCRIPTOR.fields_by_name
    assert {each for each in names if any(term in each for term in terms)} == (
        actions.RETENTION_SETTINGS
    )


def test_only_the_known_functions_remove_mail():
    """A command that keeps mail today must not begin to remove it unnoticed."""
    found = set()
    for path in (NODE / "mailstore").rglob("*.py"):
        for function in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(function, ast.FunctionDef) and _calls_removal(function):
                found.add(f"{path.stem}.{function.name}")
    assert found == REMOVING_FUNCTIONS.keys()


def _calls_removal(function):
    calls = (ast.unparse(each.func) for each in ast.walk(function) if isinstance(each, ast.Call))
    return any(each in REMOVALS or each.rpartition(".")[2] in REMOVALS for each in calls)
