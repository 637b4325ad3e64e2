"""Exports the access rights of an account as the dovecot-acl files of a Maildir."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from mailraft.accounts.renaming.intents import get_domain
from mailraft.accounts.shares import names
from mailraft.accounts.shares.exported_groups import format_domain_group, has_several_domains
from mailraft.accounts.shares.grantees import filter_current
from mailraft.accounts.shares.groups import list_members
from mailraft.client import AsyncClient, Consistency
from mailraft.migrate.acl_files import ForeignAclEntry, IdentifierKind
from mailraft.migrate.exports.files_target import MaildirTarget
from mailraft.migrate.exports.target import ExportTarget
from mailraft.v1 import account_pb2, common_pb2
from mailraft.v1.rights_pb2 import Grant
from mailraft.wire.addresses import has_control_characters
from mailraft.wire.rights import format_letters, parse_letters

_KINDS = {
    common_pb2.GRANTEE_KIND_ACCOUNT: IdentifierKind.USER,
    common_pb2.GRANTEE_KIND_GROUP: IdentifierKind.GROUP,
    common_pb2.GRANTEE_KIND_ANYONE: IdentifierKind.ANYONE,
}


async def export_rights(
    client: AsyncClient, account: account_pb2.Account, target: ExportTarget
) -> list[str]:
    """Write the rights of the exported mailboxes, and return notes on what the files lack."""
    grants: list[Grant] = []
    if account.grants:
        stored = await client.list_rights(account.account_id, consistency=Consistency.LEASE)
        grants = await filter_current(client, stored)
    if not isinstance(target, MaildirTarget):
        return _describe("only a Maildir can hold the access rights of", grants)
    of_groups = [each for each in grants if each.grantee.kind == common_pb2.GRANTEE_KIND_GROUP]
    members = {
        name: {each.name for each in await list_members(client, group)}
        for name, group in {each.grantee.name: each.grantee for each in of_groups}.items()
    }
    by_mailbox: defaultdict[str, list[Grant]] = defaultdict(list)
    for each in grants:
        if each.rights and not has_control_characters(each.grantee.name):
            by_mailbox[each.mailbox_id].append(each)
    is_public = any(each.grantee.kind == common_pb2.GRANTEE_KIND_ANYONE for each in grants)
    domain_group = ""
    if is_public and await has_several_domains(client):
        domain_group = format_domain_group(account.account_id)
    if not target.dry_run:
        target.write_acl_files(
            lambda key: _format(
                by_mailbox[""] + by_mailbox[key], members, account.account_id, domain_group
            )
        )
    notes = [
        *_describe("send-as is not exported for", [each for each in grants if each.send_as]),
        *_describe(
            "rights in the whole account cover only its present mailboxes for", by_mailbox[""]
        ),
        *_describe("`mailraft account export` writes the members of", of_groups),
    ]
    if domain_group:
        notes.append(
            f"the rights of anyone go to the group {domain_group}, whose members "
            "`mailraft account export` writes"
        )
    elif is_public:
        notes.append("Dovecot gives the rights of anyone to the users of all its domains")
    return notes


def _format(
    grants: Sequence[Grant], members: Mapping[str, set[str]], owner_id: str, domain_group: str
) -> str:
    masks: defaultdict[tuple[IdentifierKind, str], int] = defaultdict(int)
    for each in grants:
        name = each.grantee.name or names.ANYONE
        masks[_KINDS[each.grantee.kind], name] |= parse_letters(each.rights)
    lines = []
    for (kind, name), own in sorted(masks.items()):
        # Dovecot applies only the most specific entry, so that must include the wider ones.
        # It unites the rights of groups itself, and their members may be in other domains.
        mask = own
        is_neighbour = kind is IdentifierKind.USER and get_domain(name) == get_domain(owner_id)
        if is_neighbour or not domain_group:
            mask |= masks.get((IdentifierKind.ANYONE, names.ANYONE), 0)
        for group, users in members.items():
            if kind is IdentifierKind.USER and name in users:
                mask |= masks.get((IdentifierKind.GROUP, group), 0)
        entry = ForeignAclEntry(kind, name, format_letters(mask))
        if kind is IdentifierKind.ANYONE and domain_group:
            entry = entry._replace(kind=IdentifierKind.GROUP, name=domain_group)
        lines.append(entry.to_line())
    return "".join(lines)


def _describe(text: str, grants: Sequence[Grant]) -> list[str]:
    grantees = sorted({names.format_identifier(each.grantee) for each in grants})
    return [f"{text}: {', '.join(grantees)}"] if grantees else []
