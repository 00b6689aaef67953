"""The application without a cluster: access to every route, and pages of hand-made reports."""

import random
from dataclasses import replace
from types import SimpleNamespace

import httpx
import pytest
import trio

from dfs.auth.grants import Grants
from dfs.client.volumes.history_summary import HistorySummary
from dfs.dashboard import logins
from dfs.dashboard.app import ROUTES, DashboardApp, RouteAccess
from dfs.dashboard.feed import STALE, ReportFeed
from dfs.dashboard.settings import DashboardSettings
from dfs.errors import NotFound
from dfs.monitor.report import (
    Advice,
    BackupSummary,
    Check,
    CheckEvent,
    ClientActivity,
    ClusterReport,
    DataMovement,
    PeerState,
    Severity,
    VolumeCondition,
    VolumeHealth,
    VolumeSummary,
)
from tests.support.services.dashboardserver import marked

URL, TOKEN = "https://dfs.test", "t" * 16
MARKUP = "<img src=x>`<img>`\udce9"
CHECK = Check(
    "DATA_LOST",
    Severity.ERROR,
    MARKUP,
    {MARKUP: MARKUP},
    MARKUP,
    commands=(Advice("start", "node1", ("dfs", MARKUP), MARKUP, MARKUP),),
)
VOLUME = VolumeSummary(
    "photos",
    "01",
    history=HistorySummary(4, 700, 77, 900, 900, oldest=1, complete_since=2),
    clients=[ClientActivity(1, f"laptop {MARKUP}", "rw", 1, True, 2)],
    peers=[PeerState("seoul", "site", None, MARKUP)],
    backups=[BackupSummary("daily", "photos", "s3://bucket", None, 0, MARKUP)],
    health=VolumeHealth(
        VolumeCondition.DAMAGED, reasons=(f"laptop {MARKUP}",), damaged_snapshots=("private",)
    ),
)
DEAD_DISK = {
    "up": False,
    "out": False,
    "address": "a",
    "error": "refused",
    "disk_path": "/mnt/hdd7",
}
NODE = {"name": "node1", "number": 1, "zone": "z", "host": "h", "rack": "", "disk_of": None}
NODE["roles"] = {"chunkserver": DEAD_DISK}
NODE["roles"]["metadata"] = dict.fromkeys(("out", "full", "address", "release", "commit")) | {
    "up": True
}
USABLE = [{"redundancy": "3 copies", "total": 3 << 30, "free": 1 << 30}]
REPORT = ClusterReport(
    0,
    {
        "available": True,
        "cluster_id": "ab",
        "copies": 3,
        "nodes": [NODE],
        "transition": None,
        "machines": [{"host": "h"}],
        "capacity": {"raw_total": 9 << 30, "stored": 0, "usable": USABLE},
    },
    [CHECK],
    [DataMovement("Recovery", 10, 4000, "chunks", 600), DataMovement("New", 0, 0, "chunks", None)],
    [VOLUME, VolumeSummary("private", "02")],
)
PUBLIC = {("GET", "/static/{name}"), ("GET", "/login"), ("POST", "/login")}


class Site:
    """A dashboard and one browser. The cluster knows only the user `alice/01`."""

    def __init__(self, token=TOKEN):
        self.now = 0
        clock = SimpleNamespace(monotonic=lambda: self.now)
        clock.time_ns = clock.elapsed_ns = lambda: self.now * 10**9
        members = SimpleNamespace(nodes=[SimpleNamespace(metadata_addr="node1")], epoch=1)
        cluster = SimpleNamespace(
            rpc=self, get_map=lambda: members, clock=clock, random=random.Random(1)
        )
        monitor = SimpleNamespace(events=[CheckEvent(0, True, CHECK)])
        self.feed = ReportFeed(monitor, None, clock, REPORT)
        self.logins = logins.DashboardLogins(cluster)
        settings = DashboardSettings("127.0.0.1", 8480, URL, None, token)
        transport = httpx.ASGITransport(DashboardApp(cluster, settings, self.feed, self.logins))
        self.client = httpx.AsyncClient(transport=transport, base_url=URL, headers={"Origin": URL})

    async def call(self, _address, method, _args, _data, **_options):
        if method != "kv.get":
            raise NotFound
        grants = Grants(b"\1", until=100 * 10**9, volumes={b"\1": ("photos", True)})
        return ((grants.encode(),), b"", {}), b""

    def ask(self, path, method="GET", **options):
        path = path.format(volume="photos", code="DATA_LOST", name="icon.svg")
        return trio.run(lambda: self.client.request(method, path, **options))

    def log_in(self, identity=""):
        return self.ask("/login", "POST", data={"token": self.logins.tickets.issue(identity).hex()})


@pytest.fixture
def site():
    site = Site()
    site.log_in()
    return site


@pytest.mark.parametrize("route", ROUTES, ids=lambda route: f"{route.method} {route.path}")
def test_access_to_a_route(route):
    site = Site()

    def status(**headers):
        return site.ask(route.path, route.method, headers=headers).status_code

    response = site.ask(route.path, route.method)
    assert response.status_code == 401 or (route.method, route.path) in PUBLIC
    assert not any(secret in response.text for secret in ("photos", "ERROR"))
    assert response.headers["content-security-policy"].startswith("default-src 'none'")
    if route.access is RouteAccess.OPERATOR:
        assert status(authorization=f"Bearer {TOKEN}") == 401
        site.log_in("user alice/01")
        assert status() == 403
    site.log_in()
    assert status(host="other.test") == (401 if route.access is RouteAccess.TOKEN else 421)
    if route.method == "POST":
        assert status(origin=f"{URL}:8443") == status(origin="null") == 403
        del site.client.headers["origin"]
        assert status() == 403


def test_only_the_configured_token_is_accepted():
    def status(configured, sent):
        return Site(configured).ask("/sd", headers={"Authorization": b"Bearer " + sent}).status_code

    assert status(TOKEN, TOKEN.encode()) == 200
    assert status(TOKEN, b"t") == status(TOKEN, b"\xff") == status("", b"") == 401


@pytest.mark.parametrize(
    ("states", "headline"),
    [
        ("healthy healthy", "The cluster is healthy"),
        ("healthy unknown", "Some volumes have not been checked yet"),
        ("degraded degraded", "2 of 2 volumes are degraded"),
        ("healthy degraded unavailable", "1 of 3 volumes is unavailable"),
        ("unavailable damaged", "1 of 2 volumes is damaged"),
    ],
)
def test_the_headline_and_the_table_show_the_states_of_the_volumes(site, states, headline):
    volumes = [
        VolumeSummary(f"v{n}", "01", erasure="4+2", health=VolumeHealth(VolumeCondition(state)))
        for n, state in enumerate(states.split())
    ]
    site.feed.report = replace(REPORT, checks=[], volumes=volumes)
    assert f"<h2>{headline}</h2>" in site.ask("/").text
    table = site.ask("/volumes?sort=-state")
    assert marked(table, "state") == states.split()
    assert ">4+2<" in table.text


def test_a_dead_disk_is_shown_with_its_path_and_its_node_stays_up(site):
    overview = site.ask("/").text
    assert "<strong>1 of 1</strong>" in overview
    assert "0 of 1 disk up" in overview
    assert "GiB with 3 copies" in overview
    assert "<code>/mnt/hdd7</code>" in site.ask("/nodes").text


def test_a_login_ends(site):
    cookie, *attributes = site.log_in().headers["set-cookie"].split("; ")
    assert {"HttpOnly", "SameSite=strict", "Secure"} <= set(attributes)
    site.ask("/logout", "POST")
    assert site.ask("/", headers={"Cookie": cookie}).status_code == 401
    assert site.log_in("user alice/02").status_code == 401  # a replaced credential
    for identity, seconds in (("user alice/01", 100), ("", logins.LIFETIME)):
        site.log_in(identity)
        site.now += seconds - 1
        assert site.ask("/volumes").status_code == 200
        site.now += 2
        assert site.ask("/volumes").status_code == 401


def test_the_figures_of_a_history_need_the_right_to_read_it(site):
    figures = "777 B", "700 B of chunks", "900 B", "4 restore points", "met only since"
    assert "777 B" in site.ask("/volumes?sort=-history").text
    assert all(text in site.ask("/volumes/photos").text for text in figures)
    site.log_in("user alice/01")
    assert not any(text in site.ask("/volumes/photos").text for text in figures)


def test_a_restricted_user_learns_nothing_about_others(site):
    def shown():
        text = site.ask("/volumes").text + site.ask("/volumes/photos").text
        return [word for word in ("seoul", "private", "laptop", "bucket", "ERROR") if word in text]

    assert len(shown()) == 5
    site.log_in("user alice/01")
    assert shown() == ["seoul"]
    assert site.ask("/").headers["location"] == "/volumes"
    assert site.ask("/nodes").status_code == site.ask("/events").status_code == 403
    assert site.ask("/checks/{code}/mute", "POST").status_code == 403


@pytest.mark.parametrize("path", ["/", "/events", "/volumes/photos"])
def test_text_from_the_cluster_stays_text(site, path):
    content = site.ask(path).text.partition("<main")[2]
    assert r"&lt;img src=x&gt;<code>&lt;img&gt;</code>\xe9" in content
    assert "<img" not in content


def test_the_overview_shows_checks_movements_and_its_age(site):
    page = site.ask("/")
    assert (marked(page, "verdict"), marked(page, "check")) == (["ERROR"], ["DATA_LOST"])
    assert "about 10 min left" in page.text
    assert " hidden>This page is out of date" in page.text
    site.now += STALE + 1
    page = site.ask("/")
    assert "Updated 61 s ago" in page.text
    assert '">This page is out of date' in page.text


def test_ten_thousand_volumes_are_searched_sorted_and_paged(site):
    names = [f"v{i:04}" for i in range(10_000)]
    volumes = [VolumeSummary(name, name[1:], bytes=i or None) for i, name in enumerate(names)]
    site.feed.report = replace(REPORT, volumes=volumes)
    for query, expected in {
        "": names[:50],
        "page=2&sort=quota": names[50:100],
        "page=999&sort=backup": names[-50:],
        "sort=-size": names[:-51:-1],
        "q=V123&sort=-name": names[1239:1229:-1],
        "q=absent": [],
    }.items():
        assert marked(site.ask(f"/volumes?{query}"), "volume") == expected
    assert 'href="/volumes?q=v&amp;sort=size&amp;page=2"' in site.ask("/volumes?q=v&sort=size").text


def test_a_scheme_is_shown_in_place_of_the_replication_factor(site):
    site.feed.report = replace(REPORT, volumes=[replace(VOLUME, copies=3, erasure="4+2")])
    page = site.ask("/volumes/photos").text
    assert "4+2" in page
    assert "Replication factor" not in page


def test_bad_parameters_are_refused(site):
    for path in ("/volumes?page=-1", "/volumes?page=²", "/volumes?sort=x", "/?span=2"):
        assert site.ask(path).status_code == 400
    for path in ("/absent", "/static/..%2Fapp.py", "/static/x", "/logout"):
        assert site.ask(path).status_code == 404
    assert site.ask("/checks/OTHER/mute", "POST").status_code == 404
    assert site.ask("/checks/{code}/mute", "POST", data={"for": "ever"}).status_code == 400
    assert site.ask("/login", "POST", content=b"token=\xff").status_code == 401
