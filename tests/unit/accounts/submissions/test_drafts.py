"""Tests the drafts and the scheduled mail of an application that saves while its user types."""

import email

import pytest

from mailraft.accounts.submissions.access import call_store
from mailraft.client import MessageView, errors
from mailraft.client.ids import request_ids
from mailraft.v1 import submission_pb2 as pb
from mailraft.v1.delivery_pb2 import AppendMessagesRequest
from mailraft.wire import tokens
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


@pytest.mark.parametrize("field", ["", "Message-ID: <2@büro.test>\n", "References: <ü@x>\n"])
@pytest.mark.parametrize("is_draft", [False, True])
async def test_a_reply_joins_an_original_without_a_usable_id(site, field, is_draft):
    """The original is marked until the cancellation, and the recipient sees no invented ID."""
    raw = f"From: zoe@remote.test\n{field}Subject: a\n\nb\n".encode()
    original, other = await site.client.append(ANN, [raw, b"From: zoe@remote.test\n\nc\n"])
    source = {"fields": {"reply": {"message_id": original.message_id}}}
    if is_draft:
        first = await site.save_draft(**source)
        source = {"draft_id": await site.save_draft(replace_draft_id=first)}
    sent = await site.send(**source, send_time_ms=TOMORROW_MS)
    answered = await read(site, original.message_id)
    assert (answered.thread_id, answered.keywords) == (sent.thread_id, ["$answered"])
    assert (await read(site, other.message_id)).thread_id != sent.thread_id
    follow_up = await site.send(fields={"reply": {"message_id": sent.message_id}})
    for each in (sent, follow_up):
        assert b".invalid" not in await site.read_payload(each)
    await site.cancel(sent.id)
    assert (await read(site, original.message_id)).keywords == []


async def test_only_a_message_without_ids_can_be_joined_directly(site):
    """A caller cannot merge other threads, and a missing message is ignored."""
    [original] = await site.client.append(ANN, [ORIGINAL])
    for message_id in (original.message_id, tokens.format_message_id(999)):
        item = {"content": {"raw": b"Subject: b\n\n"}, "answered_message_id": message_id}
        request = AppendMessagesRequest(
            account_id=ANN, request_id=request_ids.next(), messages=[item]
        )
        [stored] = (await call_store(site.client, request)).messages
        assert stored.thread_id != original.thread_id


async def test_an_answer_finds_its_thread_despite_a_new_message_id(site):
    """New mail names itself in References, unless that could break a signature or a thread."""
    sent = await site.send(fields=FIELDS)
    references = email.message_from_bytes(await site.read_payload(sent))["References"]
    answer = f"In-Reply-To: <new@relay.test>\nReferences: {references} <new@relay.test>\n\n"
    [stored] = await site.client.append(ANN, [answer.encode()])
    assert stored.thread_id == sent.thread_id
    for field in ("DKIM-Signature: v=1", "In-Reply-To: <1@remote.test>"):
        sent = await site.send(raw=f"To: zoe@remote.test\n{field}\n\nb\n".encode())
        assert b"References" not in await site.read_payload(sent)


@pytest.mark.parametrize(("html", "content_id"), [('<img src="cid:logo">', "<logo>"), ("b", None)])
async def test_a_saved_image_stays_inline_while_the_html_uses_it(site, html, content_id):
    """Otherwise, it becomes an ordinary attachment, which the recipient can see."""
    image = {"name": "logo.png", "content_id": "logo", "data": b"PNG"}
    first = await site.save_draft(fields={"html": '<img src="cid:logo">', "attachments": [image]})
    [part] = (await site.client.get_display_message(ANN, first)).attachments
    reference = {"part": {"message_id": first, "part_id": part.part_id}}
    second = await site.save_draft(fields={"html": html, "attachments": [reference]})
    *_, stored = email.message_from_bytes(await site.client.fetch_body(ANN, second)).walk()
    assert stored["Content-ID"] == content_id
