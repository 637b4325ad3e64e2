"""Tests of enotify, of the deprecated notify and imapflags, and of international addresses."""

import pytest

from mailraft.sieve import (
    Context,
    Envelope,
    Limits,
    Message,
    Notification,
    Notify,
    Redirect,
    Store,
    compile_script,
    run,
)
from sieve_scripts import (
    KEEP,
    MESSAGE,
    REQUIRE_ALL,
    compile_with_all,
    evaluate,
    expand,
    get_actions,
    get_compile_error,
    run_scripts,
)


def run_deprecated(source):
    """Return the actions of a script that uses the deprecated extensions."""
    script = compile_script('require ["notify", "imapflags", "fileinto", "regex"];' + source)
    result = run([script], Message.from_bytes(MESSAGE), Context(Envelope("ann@example.org")))
    assert result.error is None
    return list(result.actions)


def test_a_uri_describes_the_notification():
    """Each recipient gets one action, reserved fields are ignored, and the message is kept."""
    uri = "MAILTO:a@x.org%2Cb@x.org?cc=c@x.org,a@x.org&Subject=Hi%20%C3%A9&body=1%0D%0A2&X-A=b"
    source = f'notify :importance "1" :from "Me <me@x.org>" "{uri}&from=z@x.org&bcc=z@x.org";'
    expected = Notification(
        ("a@x.org", "b@x.org"), ("c@x.org",), "Hi é", "1\r\n2", "Me <me@x.org>", 1, (("X-A", "b"),)
    )
    assert get_actions(source) == [*(Notify(f"{each}@x.org", expected) for each in "abc"), KEEP]
    assert len(compile_with_all(source).warnings) == 2


def test_an_address_is_notified_once_and_within_the_limit():
    """The first notification for an address wins, and too many of them keep the message."""
    first, second = 'notify :message "1" "mailto:a@x.org";', 'notify "mailto:A@x.org,b@x.org";'
    assert get_actions(first, second) == [
        Notify("a@x.org", Notification(("a@x.org",), subject="1")),
        Notify("b@x.org", Notification(("b@x.org",))),
        KEEP,
    ]
    result = run_scripts(second + "discard;", limits=Limits(max_notifications=1))
    assert (result.actions, "1 notifications" in str(result.error)) == ((KEEP,), True)


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ('"xmpp:a@x.org"', "not supported"),
        ('"mailto:a@x.org?subject=a b"', "%20"),
        ('"mailto:a@x.org?subject=5%"', "%25"),
        ('"mailto:a@x.org%0D%0ARCPT"', "not a valid address"),
        ('"mailto:a@x.org?a%0D%0Ab=c"', "field=value"),
        (':importance "4" "mailto:a@x.org"', "importance"),
        (':from "nobody" "mailto:a@x.org"', "not a valid address"),
        (':options "a" "mailto:a@x.org"', "name=value"),
    ],
)
def test_invalid_arguments_are_refused(arguments, cause):
    """A constant argument that is not valid prevents the script from being saved."""
    assert cause in get_compile_error(f"{REQUIRE_ALL} notify {arguments};").cause


def test_a_script_can_test_for_a_method():
    """A guarded use of another method compiles, and only mailto has a capability."""
    assert get_actions('if valid_notify_method "tel:1" { notify "tel:1"; }') == [KEEP]
    assert evaluate('valid_notify_method ["mailto:a@x.org", "mailto:?to=b@x.org"]')
    assert not evaluate('valid_notify_method ["mailto:a@x.org", "mailto:nobody"]')
    assert evaluate('notify_method_capability "mailto:a@x.org" "Online" "maybe"')
    assert not evaluate('notify_method_capability :matches "mailto:a@x.org" "other" "*"')
    assert not evaluate('notify_method_capability :matches "tel:1" "online" "*"')


def test_encodeurl_encodes_all_but_unreserved_characters():
    """Text from a message cannot add a recipient to a URI, and stays valid when it is truncated."""
    assert expand("${a}", 'set :encodeurl "a" "é&cc=x@y/~ ";') == "%C3%A9%26cc%3Dx%40y%2F~%20"
    for max_bytes in range(7, 13):
        limits = Limits(max_variable_bytes=max_bytes)
        assert expand("${a}", 'set :encodeurl "a" "aééé";', limits=limits) == "a%C3%A9"


def test_the_deprecated_notify_expands_placeholders():
    """The message of the old command becomes the body, with the parts that it names."""
    template = "$Subject$|$env-from$|$text[4]$|$text$|$other$"
    action, _ = run_deprecated(f'notify :low :options "a@x.org" :message "{template}";')
    body = "[dev] Café menu|ann@example.org|Hell|Hello.\r\n|$other$"
    assert (action.notification.body, action.notification.importance) == (body, 3)


@pytest.mark.parametrize(
    ("arguments", "remaining"),
    [
        ("", ""),
        (":low", "a"),
        (':is "One"', "ab"),
        (':matches "o*"', "b"),
        (':regex "o" :low', "a"),
    ],
)
def test_denotify_cancels_by_id_and_priority(arguments, remaining):
    """Only the notifications that meet all criteria are cancelled."""
    source = 'notify :id "one" :options "a@x.org"; notify :id "two" :low :options "b@x.org";'
    actions = run_deprecated(f"{source} denotify {arguments};")
    assert "".join(each.recipient[0] for each in actions[:-1]) == remaining


def test_imapflags_marks_messages():
    """The old extension has mark and unmark besides the commands and the tag of imap4flags."""
    source = 'mark; fileinto "a"; unmark; addflag "x"; fileinto "b"; fileinto :flags "y" "c";'
    expected = [Store("a", ("\\Flagged",)), Store("b", ("x",)), Store("c", ("y",))]
    assert run_deprecated(source) == expected


@pytest.mark.parametrize("names", ['"notify", "enotify"', '"imap4flags", "imapflags"'])
def test_an_extension_excludes_its_predecessor(names):
    """A script cannot require two extensions that define the same commands."""
    assert "exclude each other" in get_compile_error(f"require [{names}];").cause


def test_international_addresses_are_accepted():
    """A domain is converted to A-labels, so its two spellings are one recipient."""
    source = """redirect "a@Bücher.example"; redirect "a@xn--bcher-kva.example";
        redirect "Jörg <jörg@x.org>"; notify "mailto:b@b%C3%BCcher.example";
        vacation :from "c@bücher.example" :addresses "d@bücher.example" "away";"""
    first, second, notify, vacation = get_actions(source)
    assert (first, second) == (Redirect("a@xn--bcher-kva.example"), Redirect("jörg@x.org"))
    assert notify.recipient == "b@xn--bcher-kva.example"
    assert vacation.addresses == ("d@xn--bcher-kva.example",)
    for address in ("a\u2028@x.org", "${hex:ff}@x.org", "é" * 125 + "@x.org"):
        assert "address" in get_compile_error(f'{REQUIRE_ALL} redirect "{address}";').cause
