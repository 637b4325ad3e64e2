"""Tests the drafts and the scheduled mail of an application that saves while its user types."""

import pytest

from mailraft.client import MessageView, errors
from mailraft.client.ids import request_ids
from mailraft.v1 import submission_pb2 as pb
from sending_site import ANN, FIELDS, TOMORROW_MS

ORIGINAL = b"From: zoe@remote.test\nMessage-ID: <1@remote.test>\nSubject: a\n\nb\n"


async def read(site, message_id):
    """Return a message of Ann with its envelope."""
    return await site.client.get_message(ANN, message_id, view=MessageView.ENVELOPE)


async def test_an_incomplete_recipient_is_saved_but_not_sent(site):
    """The typed text survives further saves, and the mail does not go to the others alone."""
    for field, typed in (("to", "kim@"), ("cc", 'Jürgen <"j'), ("bcc", "a@b.test, c")):
        for recipient in ({"email": typed}, {"name": typed}):
            fields = {field: [recipient, *FIELDS["to"]]}
            draft_id = await site.save_draft(fields=fields)
            envelope = (await read(site, draft_id)).derived.envelope
            incomplete, complete = getattr(envelope, f"{field}_addrs")
            assert (incomplete.name, incomplete.mailbox, complete.mailbox) == (typed, "", "zoe")
            for source in ({"draft_id": draft_id}, {"fields": fields}):
                with pytest.raises(errors.BadFieldError, match=r"address|quotation mark"):
                    await site.send(**source)
    with pytest.raises(errors.BadFieldError, match="line break"):
        await site.save_draft(fields={"to": [{"email": "kim@\r\nBcc: zoe@remote.test"}]})


@pytest.mark.parametrize(("kind", "keyword"), [("reply", "$answered"), ("forward", "$forwarded")])
async def test_a_replacement_stays_in_the_thread(site, kind, keyword):
    """This holds for a further save, for its retry, and for the mail that is finally sent."""
    [original] = await site.client.append(ANN, [ORIGINAL])
    first = await site.save_draft(fields={kind: {"message_id": original.message_id}})
    request = {"replace_draft_id": first, "request_id": request_ids.next()}
    second = await site.save_draft(**request)
    assert await site.save_draft(**request) == second
    sent = await site.send(fields=FIELDS, replace_draft_id=second)
    assert sent.thread_id == original.thread_id
    assert keyword in (await read(site, original.message_id)).keywords
    with pytest.raises(errors.MessageNotFoundError):
        await site.save_draft(**request)


async def test_a_replacement_can_choose_another_thread(site):
    """Its own header fields take precedence over those of the earlier draft."""
    [original] = await site.client.append(ANN, [ORIGINAL])
    first = await site.save_draft(fields={"reply": {"message_id": original.message_id}})
    fields = {"headers": [{"name": "references", "value": "<2@remote.test>"}]}
    second = await site.save_draft(fields=fields, replace_draft_id=first)
    assert (await read(site, second)).thread_id != original.thread_id


async def test_scheduled_mail_can_be_told_from_sent_mail(site):
    """Both ways that the guide describes identify the copy."""
    scheduled = await site.send(send_time_ms=TOMORROW_MS)
    copy = await read(site, scheduled.message_id)
    assert copy.derived.envelope.sent_time_ms // 1000 == TOMORROW_MS // 1000
    assert await site.list_ids(states=[pb.RECIPIENT_STATE_QUEUED]) == [scheduled.id]
