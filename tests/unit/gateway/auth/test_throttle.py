"""The limits of the login throttle, each at its boundary."""

import pytest

from mailraft.gateway.auth import throttle

ANN = ("ann", "1")


@pytest.fixture(autouse=True)
def no_failure_delay():
    """Keep the delays, which the other tests of this package remove."""


class ManualThrottle(throttle.LoginThrottle):
    """A throttle whose clock the test advances."""

    def __init__(self):
        self.now_s = 1_000.0
        super().__init__(lambda: self.now_s)


def test_a_user_is_throttled_except_in_a_trusted_network():
    """Neither a successor nor a token shares the count, and one failure expires per period."""
    logins = ManualThrottle()
    logins.trust("home", ANN)
    for number in range(throttle.FAILURES_PER_ACCOUNT_MAX):
        assert logins.admit("elsewhere", ANN)
        logins.record_failure(f"network {number}", ANN)
        logins.record_failure(f"network {number}", None)
    assert not logins.admit("elsewhere", ANN)
    assert logins.admit("home", ANN)
    assert logins.admit("elsewhere", ("ann", "2"))
    assert logins.admit("elsewhere", None)
    logins.now_s += throttle.FAILURE_DECAY_S
    assert logins.admit("elsewhere", ANN)
    logins.record_failure("elsewhere", ANN)
    assert not logins.admit("elsewhere", ANN)


def test_a_network_is_throttled_for_everybody():
    """The attempts at a throttled user count too, and trust is no exception."""
    logins = ManualThrottle()
    logins.trust("office", ("bob", "1"))
    for _ in range(throttle.FAILURES_PER_ACCOUNT_MAX):
        logins.record_failure("office", ANN)
    for _ in range(throttle.FAILURES_PER_NETWORK_MAX - throttle.FAILURES_PER_ACCOUNT_MAX):
        assert logins.admit("office", ("bob", "1"))
        assert not logins.admit("office", ANN)
    assert not logins.admit("office", ("bob", "1"))
    assert not logins.admit("office", None)
    assert logins.admit("home", ("bob", "1"))


def test_quiet_times_earn_no_further_guesses():
    """A count never falls below zero."""
    logins = ManualThrottle()
    logins.record_refusal("ldap", ANN)
    logins.now_s += 100 * throttle.FAILURE_DECAY_S
    for _ in range(throttle.FAILURES_PER_ACCOUNT_MAX):
        assert logins.may_query("ldap", "office", ANN)
        logins.record_refusal("ldap", ANN)
    assert not logins.may_query("ldap", "office", ANN)
    assert logins.may_query("store", "office", ANN)
    logins.trust("home", ANN)
    assert logins.may_query("ldap", "home", ANN)
    logins.forget_refusals(["ldap"], ANN)
    assert logins.may_query("ldap", "office", ANN)


def test_the_delay_doubles_up_to_its_limit():
    """Very many failures do not overflow it."""
    logins = ManualThrottle()
    delays_s = []
    for _ in range(2_000):
        delays_s.append(logins.get_delay_s("office"))
        logins.record_failure("office", None)
    assert delays_s[:5] == [0.25, 0.5, 1.0, 2.0, 4.0]
    assert set(delays_s[5:]) == {5.0}


def test_a_client_is_counted_by_its_address_or_its_ipv6_prefix():
    """An IPv4 address has the same count in its IPv6 form."""
    peers = ("192.0.2.1", "::ffff:192.0.2.1", "192.0.2.2", "2001:db8::1", "2001:db8::2:0:0:1")
    networks = [throttle.get_network(each) for each in peers]
    assert networks == ["192.0.2.1", "192.0.2.1", "192.0.2.2", "2001:db8::/64", "2001:db8::/64"]
