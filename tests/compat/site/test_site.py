"""The site of `make site` has the pages' anchors, can be searched, and uses no other host."""

import functools
import re
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest
from tests.compat.mail_clients import chromium

import build_site
from manual.pages import HTML_TARGET, Page, Repository

SITE = build_site.DIRECTORY / "html"


@pytest.fixture
def origin():
    """Serve the site on loopback, and yield its URL."""
    handler = functools.partial(SimpleHTTPRequestHandler, directory=SITE)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def test_every_page_is_complete_and_self_contained():
    """A page has its anchors, its links lead to files, and it embeds nothing from another host."""
    for path, page in Repository().pages.items():
        name = path.replace("README.md", "index.md").removesuffix(".md") + ".html"
        built = Page(name, (SITE / name).read_text("utf-8"))
        assert page.anchors <= set(re.findall(r'<h\d id="([^"]+)"', built.text)), name
        for tag, attributes in re.findall(r"<(\w+)(\s[^>]*)>", built.text):
            for url in HTML_TARGET.findall(attributes):
                target = built.resolve(url)
                assert (SITE / target[0]).exists() if target else tag == "a", (name, url)


@pytest.mark.timeout(300)
@pytest.mark.skipif(not chromium.BINARY.exists(), reason="needs chromium")
def test_a_search_needs_no_other_host(origin, tmp_path):
    """A search leads to the right section, and all requests go to the site's own server."""
    with chromium.run_chromium(tmp_path) as browser:
        page, requests = browser.page, []
        page.context.on("request", lambda request: requests.append(request.url))
        page.goto(origin, wait_until="networkidle")
        browser.click(".md-search__button")
        page.get_by_placeholder("Search").fill("MailraftScrubBehind")
        result = page.locator('a[href$="#mailraftscrubbehind"]').first
        result.wait_for()
        page.screenshot(path=build_site.DIRECTORY / "search.png")
        result.click()
        browser.wait_for_text("#mailraftscrubbehind", "MailraftScrubBehind")
        page.emulate_media(color_scheme="dark")
        page.goto(f"{origin}/docs/figures.html", wait_until="networkidle")
        page.screenshot(path=build_site.DIRECTORY / "dark.png")
    assert any(url.endswith("search.json") for url in requests)
    assert [url for url in requests if not url.removeprefix("blob:").startswith(f"{origin}/")] == []
