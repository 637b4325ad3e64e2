"""The options of each protocol, and the separate fields that earlier releases offered."""

from __future__ import annotations

import pytest

from mailraft.cluster.process.settings import GatewaySettings
from mailraft.gateway.imap import ImapOptions, ImapSettings
from mailraft.gateway.managesieve.settings import ManageSieveOptions
from mailraft.gateway.pop3.settings import Pop3Options
from mailraft.gateway.server import GatewayOptions


def test_the_settings_have_the_defaults_of_the_options():
    """A gateway without settings runs each protocol with the defaults of its options."""
    settings = GatewaySettings(server="127.0.0.1:1", insecure=True)
    assert settings.build_imap_options() == ImapOptions(plain_login=True)
    assert settings.build_pop3_options() == Pop3Options(plain_login=True)
    assert settings.build_managesieve_options() == ManageSieveOptions(plain_login=True)


def test_the_released_arguments_keep_their_meaning():
    """The positions and the defaults of ImapSettings and GatewayOptions are those of 0.5.0."""
    settings = ImapSettings(None, True, 1.0)
    assert (settings.plain_login, settings.login_timeout_s) == (True, 1.0)
    assert not settings.default_mailboxes
    options = GatewayOptions("mx", (), "", "a:143", "a:993", imap_cache_bytes=7, managesieve="a:1")
    assert options.get_imap_options() == ImapSettings(
        address="a:143", tls_address="a:993", cache_bytes=7
    )
    assert options.get_managesieve_options() == ManageSieveOptions("a:1")


def test_no_option_is_ignored_silently():
    """A separate field beside the options of its protocol is an error."""
    with pytest.raises(ValueError, match="imap_options cannot be combined"):
        GatewayOptions("mx", plain_login=True, imap_options=ImapOptions()).get_imap_options()
    options = GatewayOptions("mx", managesieve="a:1", managesieve_options=ManageSieveOptions())
    with pytest.raises(ValueError, match="managesieve_options cannot be combined"):
        options.get_managesieve_options()
