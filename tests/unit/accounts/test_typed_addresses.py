"""Tests of reading addresses and domains as people type them."""

import pytest

from mailraft.accounts.addresses.typed import extract_address, parse_domain, split_list
from mailraft.wire.addresses import display_name


@pytest.mark.parametrize(
    "form",
    [
        *(" {0}\xa0", "\u202a{0}\u202c", "<{0}>", "Anna Berg <{0}>", '"Berg, Anna" <{0}>'),
        *("mailto:{0}", "MAILTO:{0}?subject=Hello", "{0} <mailto:{0}>", "{0} (Anna)", "SMTP:{0}"),
        *("{0}.", "{0};", "'{0}'", '"{0}"'),
    ],
)
def test_an_address_is_extracted(form):
    """Each form in which programs copy an address gives the address."""
    assert extract_address(form.format("anna@example.org")) == "anna@example.org"


@pytest.mark.parametrize(
    "text",
    [
        "bob@example.org <anna@example.org>",
        "<anna@example.org> <bob@example.org>",
        "anna@example.org (bob@example.org)",
        '"anna berg"@example.org',
        "o'neill@example.org",
        "smtp:1",
    ],
)
def test_nothing_is_dropped(text):
    """A second address and the special characters of a name are left for the caller's check."""
    assert extract_address(text) == text


def test_a_wildcard_is_the_catch_all():
    """Other mail servers write the catch-all with an asterisk."""
    assert extract_address("*@example.org") == "@example.org"


def test_lists():
    """Spaces separate only plain addresses, and a quoted comma separates nothing."""
    text = 'a@x.org b@x.org;\r\n "Berg, C" <c@x.org>, ,D E <d@x.org>'
    assert split_list(text) == ["a@x.org", "b@x.org", '"Berg, C" <c@x.org>', "D E <d@x.org>"]


@pytest.mark.parametrize("text", ["Bücher.example.", " @bücher.example", "https://bücher.example/"])
def test_a_domain_is_understood(text):
    """The result is the ASCII form."""
    assert parse_domain(text) == "xn--bcher-kva.example"


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "1 to 253"),
        ("anna@example.org", "is an address"),
        ("*.example.org", "subdomains"),
        ("example,org", "character ','"),
        ("example..org", "each dot"),
        ("-example.org", "hyphen"),
        ("192.0.2.1", "number"),
        ("a" * 64 + ".org", "at most 63"),
    ],
)
def test_a_domain_is_refused(text, cause):
    """The message names the cause."""
    with pytest.raises(ValueError, match=cause):
        parse_domain(text)


def test_only_valid_domains_are_shown_in_unicode():
    """A local part and an invalid A-label are shown as they are stored."""
    assert display_name("xn--bcher-kva@xn--bcher-kva.example") == "xn--bcher-kva@bücher.example"
    assert display_name("anna@xn--0.example") == "anna@xn--0.example"
