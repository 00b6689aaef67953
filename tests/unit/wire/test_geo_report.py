"""Sites of different releases read each other's reports."""

from dfs.wire.geo_report import SITE, GeoReport, SiteProgress


def test_a_report_of_release_0_3_has_no_count_of_actors():
    value = GeoReport("seoul", actors=3).encode()
    assert GeoReport.decode(value).actors == 3
    del value["actors"]
    assert GeoReport.decode(value) == GeoReport("seoul")


def report_in_chain(site, upgraded):
    """The report of one of the sites a - b - c."""
    links = {"a": "b", "b": "ac", "c": "b"}
    progress = {n: SiteProgress(0, dict.fromkeys(peers, SITE), {}) for n, peers in links.items()}
    return GeoReport.decode(GeoReport(site, progress=progress, upgraded=set(upgraded)).encode())


def test_format_6_also_waits_for_the_peers_of_peers():
    report = report_in_chain("a", upgraded="a")
    report.learn_upgrades(report_in_chain("b", upgraded="b"))
    assert not report.all_upgraded
    report.learn_upgrades(report_in_chain("b", upgraded="bc"))
    assert report.all_upgraded


def test_an_older_cluster_does_not_inherit_the_upgrade_with_a_name():
    report = report_in_chain("b", upgraded="abc")
    report.learn_upgrades(report_in_chain("c", upgraded=""))
    report.learn_upgrades(report_in_chain("a", upgraded="abc"))
    assert not report.all_upgraded
