"""Builds docs/reference/documents.md from the tables of reserved documents and attributes."""

from collections.abc import Callable, Iterable

from mailraft.wire import documents, feature_levels, limits
from mailraft.wire.data_kinds import DataKind, Treatment
from mailraft.wire.name_search import WEB_ACCOUNT
from mailraft.wire.reserved_attributes import ACCOUNT_KINDS, MAILBOX_KINDS, ReleasedRemoval

RenderTable = Callable[[Iterable[str], Iterable[Iterable[str]]], str]

PAGE = """# Reserved documents and attributes

{generated}

mailraft stores its own records among the [documents](../client.md#documents) of an account.
Applications must not use these first segments: {segments}.

The account `{web_account}`, which belongs to mailraft, also has {web_segments}.

## Permissions and copies

A name that ends in a slash is a prefix, and the longest matching name applies. The column `change`
has the permissions that a [limited certificate](../certificates.md#limit-a-service) needs together.
"Never" means that no service may change the documents. The other columns state what a rename, a
restore under the same name, and an export do with them:

- copy: The target gets the documents of the source.
- add: Only the documents that the target lacks are written.
- translate: The documents are rewritten for the IDs of the target.
- hand over: The work becomes due in the new account once the old one is deleted.
- on request: The mail is queued again only with `--requeue`.

{table}

## Collections

From feature level {level} on, these collections do not count towards the {limit} of an account:
{collections}.

In `{web_account}`, the same holds for {web_collections}.

## Attributes

mailraft stores these keys among the [attributes](../api.md#create-an-account) of accounts and
mailboxes. A key that ends in a colon is a prefix. Future keys will start with `mailraft.`.

{attributes}

### Update an account or a mailbox

An update replaces the whole map of attributes. Its field `keep_reserved_attributes` decides what
happens to mailraft's keys:

- **To change your own keys**, set the field to true, and omit mailraft's keys. They stay as they
  are.
- **To set one of mailraft's keys**, set the field to true, and include that key. If the column
  "needs a precondition" says yes, also pass an etag or `if_in_state`, or the key is ignored. The
  keys for forwarding are one setting, so an update that has one of them replaces all of them.
- **To remove one of mailraft's keys**, set the field to false, and send all other keys.

### Updates without the field

**Always set the field.** An update without it normally keeps mailraft's keys. The exception exists
for the commands of 0.8.0, which do not know the field, and remove a key by omitting it. Any update
that looks like theirs does the same, which is the case if all of the following hold:

- It omits a key for which the column "removed by 0.8.0" says yes.
- It changes no attribute outside the row of that key.
- It has an etag or `if_in_state`, and has `write_options` without `ack`.
- It has exactly the other fields that the command of 0.8.0 sends. The command that removes a
  forwarding sends none.
"""
_ATTRIBUTE_HEADERS = ("key", "object", "content", "needs a precondition", "removed by 0.8.0")
_HEADERS = ("name", "content", "read", "change", "rename", "restore", "export")


def render(generated: str, render_table: RenderTable) -> str:
    """Return the content of the page."""
    kinds = [each for each in documents.KINDS if each.patterns]
    kinds.sort(key=lambda each: each.patterns)
    general = [each for each in kinds if not each.only_in_web_account]
    web_only = [each for each in kinds if each.only_in_web_account]
    collections = documents.get_reserved_collections("", feature_levels.LEVEL)
    web_collections = documents.get_reserved_collections(WEB_ACCOUNT, feature_levels.LEVEL)
    rows = map(_build_row, [*kinds, documents.APPLICATION_DOCUMENTS])
    return PAGE.format(
        generated=generated,
        segments=_format_names(_list_segments(general)),
        web_account=WEB_ACCOUNT,
        web_segments=_format_names(_list_segments(web_only)),
        table=render_table(_HEADERS, rows),
        level=feature_levels.RESERVED_COLLECTIONS,
        limit=limits.COLLECTIONS_PER_ACCOUNT_MAX,
        collections=_format_names(collections),
        web_collections=_format_names(web_collections - collections),
        attributes=render_table(_ATTRIBUTE_HEADERS, _iter_attribute_rows()),
    )


def _iter_attribute_rows() -> Iterable[tuple[str, ...]]:
    for holder, table in (("account", ACCOUNT_KINDS), ("mailbox", MAILBOX_KINDS)):
        for kind in table:
            content = kind.description[0].upper() + kind.description[1:]
            precondition = "yes" if kind.needs_precondition else "no"
            is_removed = kind.released_removal is not ReleasedRemoval.NEVER
            removal = "yes" if is_removed else "no"
            yield _format_names(kind.patterns), holder, content, precondition, removal


def _list_segments(kinds: Iterable[DataKind]) -> set[str]:
    return {pattern.partition("/")[0] + "/" for kind in kinds for pattern in kind.patterns}


def _format_names(names: Iterable[str]) -> str:
    return ", ".join(f"`{each}`" for each in sorted(names))


def _build_row(kind: DataKind) -> tuple[str, ...]:
    names = _format_names(kind.patterns) or "Any other"
    if kind.only_in_web_account:
        names += f" in `{WEB_ACCOUNT}`"
    content = kind.description[0].upper() + kind.description[1:]
    readers = "`read` or `provision`" if kind.is_readable_with_provision else "`read`"
    treatments = (kind.treatments.rename, kind.treatments.restore, kind.treatments.migrate)
    return names, content, readers, _describe_writers(kind), *map(_describe_treatment, treatments)


def _describe_writers(kind: DataKind) -> str:
    if "service" in kind.read_only_roles:
        return "never"
    writers = _format_names(kind.write_permissions)
    if kind.delete_permissions and kind.delete_permissions != kind.write_permissions:
        writers += f"; {_format_names(kind.delete_permissions)} to delete"
    return writers


def _describe_treatment(treatment: Treatment) -> str:
    return treatment.name.lower().replace("_", " ")
