"""The dashboard of a real cluster in headless Chromium."""

import pytest
from playwright.sync_api import expect

import dfs.blocking
from dfs.dashboard.app import ROUTES, RouteAccess
from tests.support.clusters.localcluster import LocalCluster
from tests.support.services.browser import chromium, watched_page
from tests.support.services.dashboardserver import DashboardServer

pytestmark = pytest.mark.full
NAMES = ['"><img src=x onerror=alert(1)>', "<script>", "w" * 255]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    cluster = LocalCluster(tmp_path_factory.mktemp("browser"))
    try:
        cluster.init().up().dfs("volume", "create", "photos")
        with dfs.blocking.open_volume(cluster.dir / "cluster.json", "photos") as volume:
            volume.mkdir(b"caf\xe9\n")
            for name in NAMES:
                volume.write_text(b"caf\xe9\n/" + name.encode(), "<script>alert(1)</script>")
            cluster.dfs("snapshot", "create", "photos", "first")
            volume.write_text(b"caf\xe9\n/<script>", "changed")
        with DashboardServer(cluster) as server:
            yield server
    finally:
        cluster.destroy()


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(server, browser):
    with watched_page(browser, server.url, viewport={"width": 390, "height": 844}) as page:
        page.goto(server.link(), wait_until="commit")
        page.wait_for_url("/")
        yield page


def click(page, role, name):
    with page.expect_navigation():
        page.get_by_role(role, name=name, exact=True).last.click()


def test_file_names_stay_text_while_a_version_is_restored(page):
    def download():
        with page.expect_download() as started:
            page.get_by_label("Download <script>").click()
        return started.value.path().read_text()

    for name in ("Volumes", "photos", "Files", r"caf\xe9\n"):
        click(page, "link", name)
    expect(page.locator("tbody th")).to_have_text(NAMES)
    expect(page.locator("main script, main img")).to_have_count(0)
    page.get_by_role("searchbox").fill("<script>")
    click(page, "button", "Show")
    expect(page.locator("tbody th")).to_have_text(["<script>"])
    assert download() == "changed"
    click(page, "link", "Versions of <script>")
    click(page, "link", "Restore")
    page.get_by_label("Replace").check()
    click(page, "button", "Restore")
    expect(page.locator("main")).to_contain_text(r"Restored /caf\xe9\n/<script>")
    click(page, "link", "Open the directory")
    assert download() == "<script>alert(1)</script>"


def test_every_page_fits_a_phone_and_needs_the_login(page):
    def address(route):
        return route.path.format(volume="photos", code="NODE_DOWN") + "?path=caf%25E9%250A&at=first"

    routes = [route for route in ROUTES if route.access is not RouteAccess.PUBLIC]
    for route in routes:
        if route.method == "GET" and not route.path.endswith(("download", "metrics", "sd")):
            assert page.goto(address(route)).status == 200
            cut = "all => all.filter(e => e.scrollWidth > e.clientWidth).length"
            assert page.locator("html, .card").evaluate_all(cut) == 0, route
    click(page, "button", "Log out")
    assert page.problems == []
    for route in routes:
        fetch = "async ([url, method]) => (await fetch(url, {method})).status"
        assert page.evaluate(fetch, [address(route), route.method]) == 401, route
    page.close()
    page.problems[:] = [problem for problem in page.problems if "401" not in problem]


def test_the_theme_follows_the_system_until_it_is_switched(page):
    body, light, dark = page.locator("body"), "rgb(245, 246, 249)", "rgb(14, 17, 23)"
    page.emulate_media(color_scheme="dark")
    expect(body).to_have_css("background-color", dark)
    page.get_by_label("Switch between light and dark").click()
    page.reload()
    expect(body).to_have_css("background-color", light)


def test_faults_appear_without_a_reload(server, page):
    """This test comes last, because it stops the cluster and the dashboard."""
    check = page.locator("[data-check=NODE_DOWN]")
    expect(check).to_have_count(0)
    page.evaluate("window.notReloaded = true")
    server.cluster.kill("node3")
    expect(check).to_contain_text("node3")
    check.get_by_role("combobox").select_option("1 day")
    check.get_by_role("button").focus()
    page.locator("h1").evaluate("heading => heading.textContent = 'outdated'")
    expect(page.locator("h1")).to_have_text("Overview")  # a refresh has happened
    expect(check.get_by_role("button")).to_be_focused()
    assert page.evaluate("window.notReloaded")

    with page.expect_navigation():
        page.keyboard.press("Enter")
    expect(check).to_contain_text("Muted until")
    assert "operator (local) from 127.0.0.1 muted NODE_DOWN for 1 day" in server.log()
    check.locator("summary").first.click()
    click(page, "button", "Unmute")
    expect(check).not_to_contain_text("Muted")

    page.evaluate("window.notReloaded = true")
    server.cluster.up("node3")
    expect(check).to_have_count(0)
    expect(page.locator("#events")).to_contain_text("Ended NODE_DOWN")
    server.cluster.kill("node1")
    server.cluster.kill("node2")
    assert server.client(server.link()).get("/").status_code == 200  # a login without a quorum
    server.cluster.kill("node3")
    expect(page.locator("[data-verdict=ERROR]")).to_contain_text("No node answers")
    expect(page.locator("#stale")).to_be_hidden()
    assert page.problems == []

    server.stop()
    expect(page.locator("#stale")).to_be_visible()
    assert page.evaluate("window.notReloaded")
    page.close()
    assert page.problems  # the failed refresh, which shows that problems are noticed
    page.problems.clear()
