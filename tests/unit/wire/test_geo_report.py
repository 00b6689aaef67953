"""Sites of different releases read each other's reports."""

from dfs.wire.geo_report import GeoReport


def test_a_report_of_release_0_3_has_no_count_of_actors():
    value = GeoReport("seoul", actors=3).encode()
    assert GeoReport.decode(value).actors == 3
    del value["actors"]
    assert GeoReport.decode(value) == GeoReport("seoul")
