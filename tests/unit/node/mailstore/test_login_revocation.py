"""The revocation of an account's logins shares a record with the time of its last login."""

from apply_driver import ApplyDriver
from mailbox_driver import CreateAccount
from mailraft.internal.v1.command_pb2 import Command
from mailraft.node.common.interfaces import Proposal
from mailraft.node.mailstore.queries import logins


def test_a_login_and_a_revocation_preserve_each_other():
    """The owner's next login must not make a stolen session valid again."""
    shard = ApplyDriver()
    shard.run(CreateAccount("ann"))
    shard.propose(Proposal(Command(record_login={"account_id": "ann", "time_ms": 1})))
    for disabled in (True, False):
        update = {"account_id": "ann", "disabled": disabled, "revoke_logins": True}
        shard.propose(Proposal(Command(update_account=update)))
    revoked_modseq = logins.get_disabled_modseq(shard.view, "ann")
    assert revoked_modseq > 0
    assert logins.get_last_login_ms(shard.view, "ann") == 1
    shard.propose(Proposal(Command(record_login={"account_id": "ann", "time_ms": 2})))
    assert logins.get_last_login_ms(shard.view, "ann") == 2
    assert logins.get_disabled_modseq(shard.view, "ann") == revoked_modseq
