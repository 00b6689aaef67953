"""Options, history policies and `... ago` read the same durations."""

from datetime import UTC

import click
import pytest

from dfs.cli.common.units import duration
from dfs.client.history import timespec
from dfs.errors import InvalidArgument
from dfs.volume import retention

DAY, NOW = 86400, 2_000_000_000 * 10**9


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("90s", 90), ("15m", 900), ("1h30m", 5400), ("1.5h", 5400), ("2H", 7200), ("30D", 30 * DAY),
     ("2w", 14 * DAY), ("2weeks", 14 * DAY), ("1.5d", 1.5 * DAY), ("1y", 365 * DAY)],
)  # fmt: skip
def test_all_readers_agree(text, seconds):
    assert duration(text) == seconds
    assert retention.parse(f"1s:{text}")[0].span == seconds * 10**9
    assert timespec.parse(f"{text} ago", NOW, UTC) == NOW - seconds * 10**9


def test_months_and_plain_numbers():
    assert duration("6mo") == duration(" 6 months ") == 180 * DAY
    assert duration("90") == 90
    assert duration("Never") == 0


def test_a_capital_m_is_refused_as_ambiguous():
    with pytest.raises(click.BadParameter, match="write 6m or 6mo"):
        duration("6M")
    with pytest.raises(InvalidArgument, match="write 6m or 6mo"):
        retention.parse("1s:6M")
    with pytest.raises(InvalidArgument, match="write 6m or 6mo"):
        timespec.parse("6M ago", NOW)


@pytest.mark.parametrize("text", ["", "0", "-1h", "1x", "1h30", "nan", "1e9s", "999y", "9" * 5000])
def test_invalid_durations_are_refused(text):
    with pytest.raises(click.BadParameter):
        duration(text)


def test_policies_are_stored_as_older_collectors_read_them():
    assert retention.storable("60m:2w") == "60m:2w"
    assert retention.storable("1h30m:6mo 1d:1y") == "90m:180d 1d:1y"
    with pytest.raises(InvalidArgument, match="too precise"):
        retention.storable("1s:1y1s")
