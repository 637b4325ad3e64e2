"""Tests setup.toml as administrators type it."""

from __future__ import annotations

import subprocess

import pytest

from mailraft.cluster.errors import SettingsError
from mailraft.cluster.setup import membership, postfix_table
from mailraft.cluster.setup.description import Description
from mailraft.cluster.setup.description_file import DescriptionChanges, DescriptionFile
from simulated_host import POSTCONF

BEGINNING = """\
domains = ["example.org"]
tls_certificate = "/etc/ssl/mail.pem"
[hosts.mail1]
address = "127.0.0.1"
"""
needs_postfix = pytest.mark.skipif(not POSTCONF.exists(), reason="Postfix is not installed")


@pytest.fixture
def read(tmp_path):
    """Return a function that reads a description which ends with the given text."""

    def read(text: str) -> Description:
        path = tmp_path / "setup.toml"
        path.write_text(f"{BEGINNING}{text}\n", "utf-8-sig", newline="\r\n")
        return DescriptionFile(path, DescriptionChanges()).description

    return read


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("smtpd_helo_required = true", "yes"),
        ("biff = false", "no"),
        ('message_size_limit = "25M"', str(25 << 20)),
        ('queue_minfree = "1.5 GB"', str(3 << 29)),
        ("mailbox_size_limit = 0", "0"),
        ('bounce_size_limit = "$message_size_limit"', "$message_size_limit"),
        ('maximal_queue_lifetime = "5d"', "5d"),
        ('mynetworks = ["127.0.0.0/8", "[::1]/128"]', "127.0.0.0/8, [::1]/128"),
        ("smtpd_milters = []", ""),
        ('"smtp/inet/smtpd_client_restrictions" = ["sleep 1", "permit"]', "sleep,1,permit"),
    ],
)
def test_values_are_converted_for_postfix(read, line, value):
    """Booleans, lists and sizes are written as Postfix expects them."""
    assert list(read(f"[postfix]\n{line}").postfix.values()) == [value]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("pop3 = true", r"hosts.mail1.pop3 .* above the first \[table\]"),
        ("[postfix]\npop3 = true", r"postfix.pop3 .* above the first \[table\]"),
        ("[gateway]\npop3 = true", r"gateway.pop3 .* above the first \[table\]"),
        ("[hosts.mail1.node]\nshards = 8", r"node.shards .* above the first \[table\]"),
        ("[postfix]\nspam_to_junk = true", r"into the table \[gateway\]"),
        ("[postfix]\nkeep = 3", r"into the table \[backup\]"),
        ('[postfix]\nmessage_size_limit = "25,5M"', "message_size_limit .* expected a size"),
        ("[postfix]\nsmtpd_timeout = 1.5", "smtpd_timeout .* a whole number"),
        ('[postfix]\nsubmission.inet.smtpd_milters = "x"', "submission/inet/PARAMETER"),
        ('[postfix]\n"smtp/inet/smtpd_banner" = "a b"', "must not contain spaces"),
    ],
)
def test_a_misplaced_key_or_unusable_value_is_refused(read, text, message):
    """The error names the key, and says where it belongs or what it needs."""
    with pytest.raises(SettingsError, match=message):
        read(text)


@pytest.mark.parametrize(("value", "hours"), [("12", 12), ('"24h"', 24), ('"1 week"', 168)])
def test_the_backup_interval_may_have_a_unit(read, value, hours):
    """A plain number means hours."""
    description = read(f'[backup]\nhost = "mail1"\nstore = "/backup"\nbase_every = {value}')
    assert description.backup.base_every == hours


@needs_postfix
def test_no_parameter_of_postfix_counts_as_misplaced(read):
    """A new setting of mailraft cannot make a parameter with the same name unusable."""
    output = subprocess.run([POSTCONF, "-dH"], capture_output=True, text=True, check=True).stdout
    names = output.split()
    assert len(read("\n".join(["[postfix]", *(f"{each} = 1" for each in names)])).postfix) > 500


@needs_postfix
@pytest.mark.slow
def test_the_local_postfix_parses_the_values(tmp_path):
    """A value that only one daemon reads is refused, but those about the host are left to it."""
    with pytest.raises(SettingsError, match="maximal_queue_lifetime: bad time value"):
        postfix_table.check_values({"maximal_queue_lifetime": "1y"}, tmp_path)
    table = {"inet_interfaces": "192.0.2.1", "submissions/inet/biff": "no", "mesage": "1"}
    [note] = postfix_table.check_values(table, tmp_path)
    assert "no parameter mesage" in note


def test_a_lower_node_count_confirms_a_removal(read):
    """Setup refuses to replace a removed node, and accepts a description without that node."""
    saved = membership.make_initial_map(read("nodes = 4"))
    current = membership.make_initial_map(read("nodes = 3"))
    with pytest.raises(SettingsError, match="was removed from the cluster"):
        membership.check_removals(read("nodes = 4"), saved, current, [])
    membership.check_removals(read("nodes = 3"), saved, current, [])
