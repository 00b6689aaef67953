"""The geometry of the load charts."""

from dfs.dashboard.charts import LoadSample, draw
from dfs.monitor.load import DaemonLoad, OperationLatency


def sample(time, requests, p99=0.0):
    latencies = {"fsync": OperationLatency(1, 0, p99)}
    return LoadSample.of(time, [DaemonLoad("n", "", requests=requests, latencies=latencies)] * 2)


def test_rates_are_averaged_and_an_outage_is_a_gap():
    samples = [sample(0, 9999), sample(500, 0), sample(505, 100), sample(510, 75), sample(999, 25)]
    _, chart, _ = draw(samples, now=1000, span=500)
    assert chart.ticks == ("200/s", "100/s")
    assert chart.lines[0].stroke == "M0,50.0L0,50.0L1,25.0M49,75.0L49,75.0"
    assert chart.lines[0].current == "50/s"


def test_a_latency_peak_is_kept_and_an_old_value_is_not_current():
    _, _, chart = draw([sample(900, 0, 0.08), sample(901, 0)], now=1000, span=500)
    assert chart.tooltips == {40: "100 s ago: Commit idle, Disk sync 80 ms"}
    assert chart.lines[1].current == "no data"
