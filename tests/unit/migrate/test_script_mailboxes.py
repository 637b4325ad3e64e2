"""Tests that the rules of an imported script find their mailboxes, or are reported."""

import pytest

from mailraft.migrate.imports.script_mailboxes import MailboxNameAdapter

PATHS = (
    "INBOX",
    "INBOX/In",
    "Clubs",
    "Clubs/Chess",
    "Bücher",
    "v1.2",
    "Both",
    "INBOX/Both",
    'a/"b',
)
REQUIRE = 'require ["fileinto", "mailbox", "variables", "special-use"];\r\n'


def adapt(script, paths=PATHS, imported=()):
    """Return the adapted script, and its remarks as one text."""
    existing, imported = ([tuple(each.split("/")) for each in group] for group in (paths, imported))
    source, remarks = MailboxNameAdapter(existing, imported).adapt((REQUIRE + script).encode())
    return source.decode().removeprefix(REQUIRE), "\n".join(remarks)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("Clubs.Chess", "Clubs/Chess"),
        ("INBOX.Clubs.Chess", "Clubs/Chess"),
        ("inbox.Clubs", "Clubs"),
        ("INBOX/Clubs/Chess", "Clubs/Chess"),
        ("INBOX.In", "INBOX/In"),
        ("INBOX.B&APw-cher", "Bücher"),
        ('a.\\"b', 'a/\\"b'),
    ],
)
def test_only_mailbox_names_are_replaced(old, new):
    """Comments, other strings and line endings stay as they are, and each change is reported."""
    template = """# é "{0}"\r\nif allof (header :is "é" "{0}", mailboxexists ["Clubs", "{1}"],
        specialuse_exists "{1}" "\\\\Junk") {{ fileinto :create /* é */ "{1}"; }}\n"""
    script, remarks = adapt(template.format(old, old))
    assert (script, remarks.count("is now written as")) == (template.format(old, new), 3)
    assert adapt(script) == (script, "")


def test_names_that_work_are_left_alone():
    """A dot can be a part of a name, and a missing mailbox can be intended."""
    script = 'fileinto "v1.2"; fileinto "inbox"; fileinto :create "New"; if mailboxexists "X" {}'
    assert adapt(script) == (script, "")


@pytest.mark.parametrize(
    ("rule", "remark"),
    [
        ('fileinto "Gone";', 'line 2: the mailbox "Gone" does not exist'),
        ('fileinto "shared/info@example.org/INBOX";', "seems to be shared"),
        ('fileinto "INBOX.Both";', 'may be "Both" or "INBOX/Both"'),
        ('fileinto :create "example.org";', "will be created with this name"),
        ('if mailboxexists "Gone.Away" {}', "the test is false"),
        ('set "a" "Clubs.Chess"; fileinto "${a}";', "depends on variables"),
    ],
)
def test_an_uncertain_name_is_reported(rule, remark):
    """The import does not guess, and names the rule instead."""
    script, remarks = adapt(rule)
    assert (script, remark in remarks) == (rule, True)


def test_other_names_show_the_namespace_of_a_new_mailbox():
    """A name that no mailbox has yet is read like those of the same script, or like its parent."""
    rules = 'fileinto "{}"; fileinto :create "{}"; fileinto :create "{}";'
    script, _ = adapt(rules.format("INBOX.Clubs", "INBOX.New.One", "INBOX.Lists.${1}"))
    assert script == rules.format("Clubs", "New/One", "Lists/${1}")
    assert adapt('fileinto :create "Clubs.${1}";')[0] == 'fileinto :create "Clubs/${1}";'


def test_a_folder_of_the_source_takes_precedence():
    """A mailbox that the unadapted script created during the import does not capture the rule."""
    script, _ = adapt('fileinto "Clubs.Chess";', (*PATHS, "Clubs.Chess"), imported=PATHS)
    assert script == 'fileinto "Clubs/Chess";'
