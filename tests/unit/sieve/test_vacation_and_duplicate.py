"""The extensions vacation (RFC 5230, 6131) and duplicate (RFC 7352), which leave a record."""

import hashlib

import pytest

from mailraft.sieve import (
    Context,
    MarkDuplicate,
    Message,
    ScriptError,
    Store,
    Vacation,
    compile_script,
    run,
)

REQUIRE = 'require ["vacation-seconds", "duplicate", "variables", "reject"];'
DAY_S = 86_400
KEY = hashlib.sha256(b"-<id@example.org>").hexdigest()


def execute(source, header=b"Message-ID: <id@example.org>\r\n", seen=()):
    """Run a script for which earlier deliveries have recorded the keys in `seen`."""
    context = Context(is_duplicate=lambda key: key in seen)
    return run([compile_script(REQUIRE + source)], Message.from_bytes(header + b"\r\n"), context)


def test_vacation_records_its_arguments_and_keeps_the_message():
    """The action has all arguments, and does not cancel the implicit keep."""
    source = """vacation :days 3 :subject "Away" :from "Jörg <j@example.org>" :mime :handle "h"
        :addresses ["J <j@example.net>", "ö@example.net"] "reason";"""
    addresses = ("j@example.net", "ö@example.net")
    assert execute(source).actions == (
        Vacation("reason", "h", 3 * DAY_S, "Away", "Jörg <j@example.org>", addresses, True),
        Store("INBOX"),
    )


@pytest.mark.parametrize(
    ("period", "interval_s"),
    [
        ("", 7 * DAY_S),
        (":days 0", DAY_S),
        (":days 9999", 60 * DAY_S),
        (":seconds 0", 60),
        (":seconds 300", 300),
    ],
)
def test_the_period_is_clamped(period, interval_s):
    """A period outside of the configured limits is replaced by the nearest limit."""
    assert execute(f'vacation {period} "r";').actions[0].interval_s == interval_s


def test_the_default_handle_depends_on_the_arguments_before_expansion():
    """Different replies have different handles, but variables have no effect (section 4.2)."""

    def derive(arguments, subject=b"a"):
        source = f'if header :matches "subject" "*" {{ vacation {arguments}; }}'
        return execute(source, b"Subject: " + subject + b"\r\n").actions[0].handle

    assert derive(':subject "Re: ${1}" "r"', b"a") == derive(':subject "Re: ${1}" "r"', b"b")
    distinct = ['"r"', '"s"', ':mime "r"', ':subject "" "r"', ':subject "a@b" "r"']
    distinct += [':from "a@b" "r"', ':subject "a@" "br"']
    assert len(set(map(derive, distinct))) == len(distinct)


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ('require "vacation"; vacation :seconds 1 "r";', 'require "vacation-seconds"'),
        (REQUIRE + 'vacation :days 1 :seconds 1 "r";', "exclude each other"),
        (REQUIRE + 'vacation :from "a@b\r\nBcc: c@d" "r";', "not a valid address"),
        (REQUIRE + 'if duplicate :header "a" :uniqueid "b" {}', "exclude each other"),
    ],
)
def test_misuse_is_a_compile_error(source, cause):
    """Conflicting tags and an invalid sender address are rejected with their cause."""
    with pytest.raises(ScriptError, match=cause):
        compile_script(source)


@pytest.mark.parametrize("source", ['vacation "a"; vacation "b";', 'vacation "a"; reject "b";'])
def test_a_sender_never_gets_two_responses(source):
    """A second vacation, or a reject after it, fails the script and cancels the reply."""
    result = execute(source)
    assert result.error is not None
    assert result.actions == (Store("INBOX"),)


@pytest.mark.parametrize("arguments", ["", ':header "Message-Id"', ':uniqueid "<id@example.org>"'])
def test_a_message_is_a_duplicate_only_in_a_later_delivery(arguments):
    """The source of the ID is irrelevant, and repeated tests in one script agree."""
    source = f"if duplicate {arguments} {{ discard; }}" * 2
    assert execute(source).actions == (MarkDuplicate(KEY, DAY_S // 2), Store("INBOX"))
    assert execute(source, seen={KEY}).actions == ()


def test_last_renews_the_record_up_to_the_maximum_period():
    """With :last, a duplicate extends the record, and an excessive period is not an error."""
    result = execute("if duplicate :last :seconds 1G { discard; }", seen={KEY})
    assert result.actions == (MarkDuplicate(KEY, 7 * DAY_S),)


def test_handles_separate_the_records():
    """No combination of handle and ID has the key of another."""
    arguments = [':uniqueid "ab"', ':handle "" :uniqueid "ab"', ':handle "a" :uniqueid "b"']
    keys = {execute(f"if duplicate {each} {{}}").actions[0].key for each in arguments}
    assert len(keys) == len(arguments)


@pytest.mark.parametrize(
    ("arguments", "header"),
    [
        ("", b"Subject: no id\r\n"),
        ("", b"Message-ID: \r\n"),
        (':header "not valid"', b"Message-ID: <id@example.org>\r\n"),
        (":seconds 0", b"Message-ID: <id@example.org>\r\n"),
    ],
)
def test_without_an_id_or_a_period_nothing_is_found_or_recorded(arguments, header):
    """The test is false in all cases in which it could wrongly discard a message."""
    result = execute(f"if duplicate {arguments} {{ discard; }}", header, seen={KEY})
    assert (result.actions, result.error) == ((Store("INBOX"),), None)


def test_a_failed_script_records_nothing():
    """The next delivery of the message must not look like a duplicate (RFC 7352 section 3)."""
    assert execute('if duplicate {} keep; reject "r";').actions == (Store("INBOX"),)
