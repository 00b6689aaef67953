"""The problems of mount processes reach the service's log and errors."""

import pytest

from dfs.admin.mounting.mounts import start_mount
from dfs.errors import DeadlineExceeded, DfsError
from dfs.mountservice.mount_logs import MAX_READ, MountLogRelay, describe_log

INFO = "2026-01-01T00:00:00.000Z INFO dfs.fuse: mounted"
WARNING = "2026-01-01T00:00:01.000Z WARNING dfs.fuse: the disk is 100% full"


def test_new_problems_are_relayed_once_as_whole_lines(tmp_path, caplog):
    with (tmp_path / "mount-v.log").open("ab", buffering=0) as file:
        file.write(b"error: before the service started\n")
        relay = MountLogRelay(tmp_path)
        for part in (f"{INFO}\n{WARNING}\nerror: ".encode(), b"", b"\xff\x1b\n", b""):
            file.write(part)
            relay.relay()
        file.truncate(0)
        file.write(b"rotated\n")
        relay.relay()
    expected = [WARNING, r"error: \xff\x1b", "rotated"]
    assert caplog.messages == [f"mount-v: {line}" for line in expected]


def test_a_flood_is_cut_to_its_end(tmp_path, caplog):
    relay = MountLogRelay(tmp_path)
    (tmp_path / "mount-v.log").write_text(f"{'x' * 2 * MAX_READ}\nlast\n")
    relay.relay()
    skipped, last = caplog.messages
    assert "skipping lines" in skipped
    assert last == "mount-v: last"


def test_an_error_quotes_the_last_warning(tmp_path):
    file = tmp_path / "mount-v.log"
    assert "cannot be read" in describe_log(file)
    file.write_text(f"{INFO}\n")
    assert describe_log(file) == f"see its log, {file}"
    file.write_text(f"{WARNING} earlier\n{WARNING}\n{INFO}\n")
    assert describe_log(file).endswith(WARNING)


@pytest.mark.full
def test_a_process_that_exits_without_a_report_is_quoted(tmp_path):
    with pytest.raises(DfsError, match=r"exited with status 2: .*--cache") as caught:
        start_mount(tmp_path / "cluster.json", "v", tmp_path / "mnt", ["--cache=much"])
    assert not isinstance(caught.value, DeadlineExceeded)
