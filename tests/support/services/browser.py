"""Headless Chromium for the tests of the dashboard."""

import contextlib

from playwright.sync_api import expect, sync_playwright

from tests.support.plugins.needs import program_path

TIMEOUT = 120_000  # ms
FLAGS = [
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]


@contextlib.contextmanager
def chromium():
    program = program_path("chromium")
    expect.set_options(timeout=TIMEOUT)
    with (
        sync_playwright() as playwright,
        contextlib.closing(playwright.chromium.launch(executable_path=program, args=FLAGS)) as it,
    ):
        yield it


@contextlib.contextmanager
def watched_page(browser, origin, **options):
    """A page that must cause no console error, no dialog and no request to another origin.

    A test that expects one removes it from `page.problems`.
    """
    with contextlib.closing(browser.new_context(base_url=origin, **options)) as context:
        context.set_default_timeout(TIMEOUT)
        page = context.new_page()
        problems = page.problems = []
        page.on("console", lambda m: m.type == "error" and problems.append(m.text))
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on("dialog", lambda dialog: (problems.append(dialog.message), dialog.dismiss()))
        page.on("request", lambda r: r.url.startswith(f"{origin}/") or problems.append(r.url))
        yield page
        assert problems == []
