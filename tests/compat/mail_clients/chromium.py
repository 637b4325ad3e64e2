"""Drives Debian's Chromium over the WebDriver protocol, without access beyond loopback."""

import json
import subprocess
import time
import urllib.error
import urllib.request
from contextlib import contextmanager
from pathlib import Path

from mailraft.cluster.local import ports

# Debian's launcher in /usr/bin would add extensions and the keys for Google's services.
BINARY = Path("/usr/lib/chromium/chromium")
DRIVER = Path("/usr/bin/chromedriver")
TIMEOUT_S = 120
ARGUMENTS = (
    "--headless",
    "--no-sandbox",  # The tests run as root for Postfix, and load only pages of their own.
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--window-size=1600,1200",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--no-proxy-server",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-domain-reliability",
    "--disable-extensions",
    "--disable-features=MediaRouter,OptimizationHints,AutofillServerCommunication",
    "--disable-sync",
    "--no-first-run",
    "--no-pings",
)
# Without these preferences, the browser reacts to the login form with dialogs and lookups.
PREFERENCES = {
    "credentials_enable_service": False,
    "profile.password_manager_leak_detection": False,
}
_ELEMENT_KEY = "element-6066-11e4-a52e-4f735466cecf"


class WebDriverError(Exception):
    """The driver has rejected a command."""


def _send(url, body=None, method=None):
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"}, method=method)  # noqa: S310
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(request, timeout=TIMEOUT_S) as response:
            return json.load(response)["value"]
    except urllib.error.HTTPError as error:
        with error:
            raise WebDriverError(json.load(error)["value"]["message"]) from None


class Chromium:
    """A browser window. Each method waits until the element of its CSS selector can be used."""

    def __init__(self, session_url):
        self._url = session_url

    def open(self, url):
        _send(f"{self._url}/url", {"url": url})

    def delete_cookies(self):
        _send(f"{self._url}/cookie", method="DELETE")

    def click(self, selector):
        self._retry(lambda: _send(f"{self._find(selector)}/click", {}))

    def type(self, selector, text):
        self._retry(lambda: _send(f"{self._find(selector)}/value", {"text": text}))

    def wait_for_text(self, selector, text):
        """Wait until an element shows a text, and return all of its text."""

        def check():
            actual = _send(f"{self._find(selector)}/text")
            if text not in actual:
                raise WebDriverError(f"{selector} shows {actual!r} instead of {text!r}")
            return actual

        return self._retry(check)

    @contextmanager
    def enter_frame(self, selector):
        """Make selectors refer to the content of an iframe until the block ends."""
        element = self._retry(lambda: self._find(selector)).rpartition("/")[2]
        _send(f"{self._url}/frame", {"id": {_ELEMENT_KEY: element}})
        yield
        _send(f"{self._url}/frame", {"id": None})

    def _find(self, selector):
        found = _send(f"{self._url}/element", {"using": "css selector", "value": selector})
        return f"{self._url}/element/{found[_ELEMENT_KEY]}"

    def _retry(self, action):
        deadline_s = time.monotonic() + TIMEOUT_S
        while True:
            try:
                return action()
            except WebDriverError:
                if time.monotonic() > deadline_s:
                    raise
            time.sleep(0.2)


@contextmanager
def run_chromium(directory):
    """Run a headless browser with its profile in `directory`, and yield its window."""
    [port] = ports.choose(1)
    options = {
        "binary": str(BINARY),
        "args": [*ARGUMENTS, f"--user-data-dir={directory}"],
        "prefs": PREFERENCES,
    }
    command = [DRIVER, f"--port={port}", "--silent"]  # The driver listens only on loopback.
    with subprocess.Popen(command, env={"HOME": str(directory)}) as driver:
        try:
            deadline_s = time.monotonic() + TIMEOUT_S
            while not ports.accepts(port):
                assert time.monotonic() < deadline_s, "chromedriver did not start"
                time.sleep(0.1)
            url = f"http://127.0.0.1:{port}/session"
            session = _send(url, {"capabilities": {"alwaysMatch": {"goog:chromeOptions": options}}})
            url += f"/{session['sessionId']}"
            try:
                yield Chromium(url)
            finally:
                _send(url, method="DELETE")
        finally:
            driver.terminate()
