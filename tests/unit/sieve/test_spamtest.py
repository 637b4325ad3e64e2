"""The tests spamtest and virustest (RFC 5235) normalize the header fields of scanners."""

import pytest

from mailraft.sieve import Context, Message, ScriptError, Settings, compile_script, run
from mailraft.sieve.scanners import Scanner

REQUIRE = 'require ["spamtestplus", "virustest", "variables", "fileinto", "relational"];'


def read_result(test, header, **settings):
    """Return the result of a test, with a "?" if its count says that nothing was scanned."""
    source = f"""{REQUIRE} if {test} :count "eq" "0" {{ set "unknown" "?"; }}
        if {test} :matches "*" {{ fileinto "${{0}}${{unknown}}"; }}"""
    message = Message.from_bytes(header.encode() + b"\r\n\r\n")
    context = Context(settings=Settings(**settings))
    return run([compile_script(source)], message, context).actions[0].mailbox


@pytest.mark.parametrize(
    ("header", "result", "percent"),
    [
        ("Subject: not scanned", "0?", "0?"),
        ("X-Spam-Status: No, score=-1.9 required=5.0 tests=BAYES_00", "1", "0"),
        ("X-Spam-Status: No, score=2.9 tagged_above=-999\r\n\trequired=10", "3", "29"),
        ("X-Spam-Status: Yes, hits=7.1 required=5.0", "10", "100"),
        ("X-Spam-Flag: YES", "10", "100"),
        ("X-Spam: Yes", "10", "100"),
        ("X-Spam-Status: No, score=0.50", "1", "0"),
        ("X-Spamd-Result: default: False [3.00 / 15.00];\r\n\tR_SPF_FAIL(1.00)[-all]", "2", "20"),
        ("X-Spamd-Result: default: True [7.50 / 15.00];", "10", "100"),
        ("X-Spamd-Result: default: False [1.2.3 / 0.00];", "0?", "0?"),
    ],
)
def test_the_defaults_understand_spamassassin_and_rspamd(header, result, percent):
    """The usual header fields give a result without any configuration."""
    assert read_result("spamtest", header) == result
    assert read_result("spamtest :percent", header) == percent


def test_forged_fields_cannot_lower_the_result():
    """The real field counts, wherever the sender has put fields of the same name."""
    forged = "X-Spam-Status: No, score=0 required=999\r\n"
    real = "X-Spam-Status: No, score=4.0 required=5.0\r\n"
    assert read_result("spamtest :percent", forged + real) == "80"
    assert read_result("spamtest :percent", real + forged * 30) == "80"
    assert read_result("spamtest :percent", forged * 30 + real) == "80"


@pytest.mark.parametrize(
    ("header", "result"),
    [
        ("X-Virus-Scanned: yes", "0?"),
        ("X-Virus-Status: Clean", "1"),
        ("X-Virus-Status: Infected (Eicar-Signature)", "5"),
        ("X-Amavis-Alert: INFECTED, message contains virus: Eicar-Signature", "5"),
        ("X-Amavis-Alert: BAD HEADER SECTION", "0?"),
        ("X-Virus: Eicar-Signature", "5"),
    ],
)
def test_the_defaults_understand_common_virus_scanners(header, result):
    """Only a field that reports a verdict gives a result."""
    assert read_result("virustest", header) == result


@pytest.mark.parametrize(
    ("scanner", "header", "result"),
    [
        (Scanner("X-Level", "strlen", 15), "X-Level: *****", "4"),
        (Scanner("X-Level", "strlen", 15), "X-Level:", "1"),
        (Scanner("X-Level", "strlen", 15), "X-Level: *+*", "0?"),
        (Scanner("X-Level", "strlen", 15), "X-Spam: Yes", "0?"),
        (Scanner("X-S", max_value=1), "X-S: .5", "5"),
        (Scanner("X-S", max_value=1), "X-S: nan", "0?"),
        (Scanner("X-S: is ([[:digit:]]+)", max_header="X-M"), "X-S: it is 8\r\nX-M: 8", "10"),
        (Scanner("X-S", "text", text_values={"maybe": 7}), "X-S: maybe", "7"),
        (Scanner("X-S", "text", text_values={"maybe": 7}), "X-S: other", "0?"),
    ],
)
def test_a_configured_scanner_replaces_the_defaults(scanner, header, result):
    """Each of Pigeonhole's status types is supported, and an invalid status gives no result."""
    assert read_result("spamtest", header, spam_scanners=(scanner,)) == result


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (("X-S",), "maximum"),
        (("X-S", "score", 5, "X-M"), "maximum"),
        (("X-S", "stars", 5), "status type"),
        (("X-S", "text"), "text value"),
        (("X S", "score", 5), "name of a header field"),
        (("X-S: (", "score", 5), "not a valid regular expression"),
        (("X-S: a", "score", 5), "no group"),
    ],
)
def test_an_invalid_scanner_is_rejected_with_its_cause(arguments, cause):
    """A mistake in the configuration is reported at once, and not as unscanned mail."""
    with pytest.raises(ValueError, match=cause):
        Scanner(*arguments)


def test_percent_needs_spamtestplus():
    """The tag :percent is an error with spamtest alone (RFC 5235 section 3.2)."""
    with pytest.raises(ScriptError, match='require "spamtestplus"'):
        compile_script('require "spamtest"; if spamtest :percent "1" {}')
