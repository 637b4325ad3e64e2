"""Runs a headless Thunderbird, and executes scripts in its main window through Marionette."""

import json
import os
import socket
import time
from contextlib import contextmanager

from private_network import run_server

PORT = 2828
DEADLINE_S = 120
PREFERENCES = {
    # Without these sources, the settings can only come from the domain's own server.
    "mailnews.auto_config_url": "",
    "mailnews.auto_config.addons_url": "",
    "mailnews.auto_config.guess.enabled": False,
    "mailnews.auto_config.fetchFromExchange.enabled": False,
    # Thunderbird would work offline on a host that has only a loopback interface.
    "offline.autoDetect": False,
    "network.manage-offline-status": False,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "datareporting.policy.dataSubmissionEnabled": False,
    "mail.inappnotifications.enabled": False,
    "mail.shell.checkDefaultClient": False,
    "mailnews.start_page.enabled": False,
}


class Marionette:
    """A connection whose messages are JSON arrays, each preceded by its length and a colon."""

    def __init__(self, stream):
        self._stream = stream
        self._receive()
        self.call("WebDriver:NewSession")
        self.call("Marionette:SetContext", value="chrome")

    def call(self, command, **parameters):
        data = json.dumps([0, 1, command, parameters]).encode()
        self._stream.write(b"%d:%b" % (len(data), data))
        self._stream.flush()
        _, _, error, result = self._receive()
        assert error is None, error
        return result

    def run(self, script, *arguments):
        return self.call("WebDriver:ExecuteScript", script=script, args=arguments)["value"]

    def wait_for(self, script, *arguments):
        """Repeat a script until it returns a true value, and return that value."""
        deadline = time.monotonic() + DEADLINE_S
        while not (value := self.run(script, *arguments)):
            assert time.monotonic() < deadline, (script, arguments)
            time.sleep(0.3)
        return value

    def _receive(self):
        length = b""
        while (digit := self._stream.read(1)).isdigit():
            length += digit
        return json.loads(self._stream.read(int(length)))


@contextmanager
def run_thunderbird(profile):
    """Start Thunderbird with a new profile. Use this only in a private network."""
    profile.mkdir()
    lines = [f'user_pref("{name}", {json.dumps(value)});\n' for name, value in PREFERENCES.items()]
    (profile / "user.js").write_text("".join(lines))
    options = ["--headless", "--marionette", "--remote-allow-system-access", "--profile", profile]
    environment = os.environ | {"HOME": str(profile)}
    with (
        (profile / "stderr.log").open("wb") as log,
        run_server(["thunderbird", *options], PORT, env=environment, stderr=log),
        socket.create_connection(("127.0.0.1", PORT), DEADLINE_S) as connection,
        connection.makefile("rwb") as stream,
    ):
        yield Marionette(stream)
