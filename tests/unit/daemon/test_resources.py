"""A daemon's use of memory and descriptors, from a fake /proc and a fake cgroup."""

import errno
import os
import resource

import pytest

from dfs.daemon.resources import ProcessResources

MIB = 1 << 20
FILES, _ = resource.getrlimit(resource.RLIMIT_NOFILE)


@pytest.mark.parametrize(
    ("kind", "member", "limit", "held"),
    [
        ("cgroup2", "0::/", "memory.max", "anon"),
        ("cgroup", "4:memory:/", "memory.limit_in_bytes", "total_rss"),
    ],
)
def test_all_three_limits_are_measured_without_the_page_cache(tmp_path, kind, member, limit, held):
    files = {
        "self/fd/0": "",
        "self/statm": f"0 {90 * MIB // resource.getpagesize()}",
        "self/cgroup": f"{member}\n",
        "self/mountinfo": f"1 0 0:1 / {tmp_path}/group rw - {kind} {kind} rw\n",
        "meminfo": f"MemTotal: {4096 << 10} kB\nMemAvailable: {266 << 10} kB\n",
        f"group/{limit}": str(200 * MIB),
        "group/memory.stat": f"{held} {170 * MIB}\nfile {30 * MIB}\ntotal_cache {30 * MIB}\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    found = ProcessResources(tmp_path / "self").measure()
    assert [row[1:] for row in found] == [(1, FILES), (90, 100), (170, 200)]


def test_a_daemon_without_a_free_descriptor_still_reports_that(monkeypatch):
    def refuse(_):
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(os, "listdir", refuse)
        found = ProcessResources().measure()
    assert found == (("open files", FILES, FILES),)
