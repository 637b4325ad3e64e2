"""Takes the screenshots of docs/web.md. Run it with `make web-screenshots`."""

import tempfile
from pathlib import Path

from tests.system.web.pages.browser import ROOT, run_pages

from web_samples import add_company


def main():
    """Fill a new cluster with sample accounts, and save three of its pages."""
    with tempfile.TemporaryDirectory() as directory, run_pages(Path(directory), 6) as user:

        def take(name, path, scheme, height):
            user.page.emulate_media(color_scheme=scheme)
            user.page.set_viewport_size({"width": 1200, "height": height})
            user.open(path)
            user.page.screenshot(path=ROOT / f"docs/images/web-{name}.png")

        user.call(add_company)
        user.log_in("anna@example.com")
        take("deleted-mail", "/account/deleted", "light", 880)
        user.become_admin()
        take("accounts", "/admin/accounts?sort=fullness", "light", 580)
        take("status", "/admin/status", "dark", 688)


if __name__ == "__main__":
    main()
