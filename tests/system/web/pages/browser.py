"""Uses the pages of `mailraft up` in Chromium, as a person does: by their labels and texts."""

import asyncio
import os
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from tests.compat.mail_clients.chromium import run_chromium

from local_up import run_up
from mailraft.client import AsyncClient
from web_site import PASSWORD

ROOT = Path(__file__).parents[4]
AXE = ROOT / "build/axe/node_modules/axe-core/axe.min.js"
DESKTOP, PHONE = {"width": 1280, "height": 800}, {"width": 320, "height": 640}
_FIND_DEFECTS = """async () => {
    const {violations} = await axe.run({preload: false, resultTypes: ["violations"]});
    const defects = violations.map(each => `${each.impact} ${each.id}: ${each.nodes[0].html}`);
    if (document.documentElement.scrollWidth > innerWidth) defects.push("it scrolls sideways");
    if (document.querySelector("script, i")) defects.push("a text has become an element");
    return defects;
}"""


def run_in_thread(coroutine):
    """Run a coroutine to its end. Playwright occupies the event loop of the main thread."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(asyncio.run, coroutine).result()


class PageUser:
    """A browser window and the cluster whose pages it shows."""

    def __init__(self, page, up):
        self.page, self.up, self.url = page, up, up["web"].rstrip("/")
        self.defects = []
        page.on("request", self._check_request)
        page.on("console", self._check_console)
        page.set_viewport_size(DESKTOP)
        page.set_default_timeout(60_000)
        page.goto(up["web_login"])
        self._admin_cookies = page.context.cookies()

    def call(self, function, *arguments):
        """Call an asynchronous function with an operator's client."""

        async def run():
            async with AsyncClient(
                self.up["router"], certs=self.up["certs"], name="admin"
            ) as store:
                return await function(store, *arguments)

        return run_in_thread(run())

    def open(self, path):
        return self.page.goto(self.url + path)

    def log_in(self, name, password=PASSWORD):
        self.page.context.clear_cookies()
        self.open("/")
        self.submit("Log in", {"Mail address": name, "Password": password})

    def become_admin(self):
        """Continue the session of the one-time link that `mailraft up` has printed."""
        self.page.context.clear_cookies()
        self.page.context.add_cookies(self._admin_cookies)
        self.open("/")

    def follow(self, *links):
        for each in links:
            with self.page.expect_navigation():
                self.page.get_by_role("link", name=each, exact=True).first.click()

    def submit(self, button, fields=None):
        """Fill in the fields whose labels begin with the given texts, and press a button."""
        for label, text in (fields or {}).items():
            self.page.get_by_label(re.compile(f"^{label}")).fill(text)
        with self.page.expect_navigation():
            self.page.get_by_role("button", name=button, exact=True).click()

    def confirm(self, action):
        self.page.get_by_text(f"{action}…").click()
        self.inspect(action)
        self.submit(f"Yes, {action.lower()}")

    def read(self, selector="main"):
        return self.page.locator(selector).inner_text()

    def inspect(self, name):
        """Check the page in the dark scheme on a phone, and in the light scheme on a desktop.

        If SCREENSHOTS names a directory, the pictures are saved there for a review.
        """
        page = self.page
        page.evaluate(AXE.read_text())  # The Content Security Policy does not bind the driver.
        for scheme, size in (("dark", PHONE), ("light", DESKTOP)):
            page.emulate_media(color_scheme=scheme)
            page.set_viewport_size(size)
            if directory := os.environ.get("SCREENSHOTS"):
                stem = "-".join(re.findall(r"\w+", name.lower()))
                path = ROOT / directory / f"{stem}-{scheme}.png"
                page.screenshot(path=path, full_page=True, caret="initial")
            self.defects += [f"{name}, {scheme}: {each}" for each in page.evaluate(_FIND_DEFECTS)]

    def _check_request(self, request):
        if not request.url.startswith(f"{self.url}/"):
            self.defects.append(f"a page has requested {request.url}")

    def _check_console(self, message):
        if "Content Security Policy" in message.text:
            self.defects.append(message.text)


@contextmanager
def run_pages(directory, shards=1):
    """Run a cluster of three nodes and a browser, and yield the user of that browser."""
    with (
        run_up(directory, 3, shards=shards, web=True) as up,
        run_chromium(directory / "browser") as browser,
    ):
        yield PageUser(browser.page, up)
