"""`mount.dfs` translates the arguments of mount(8) for `dfs mount`, and returns its exit status."""

import pytest

from dfs.cli import mount_helper
from dfs.cli.mount_helper import FAILED, INTERRUPTED, USAGE, mount_main, umount_main


@pytest.fixture
def called(monkeypatch):
    """Arguments of the commands that were run; `status` is what they end with."""
    monkeypatch.delenv("DFS_CLUSTER", raising=False)
    calls = []

    def run(arguments):
        calls.append(arguments)
        return calls.status

    class Calls(list):
        status = 0

    calls = Calls()
    monkeypatch.setattr(mount_helper, "run", run)
    return calls


def ends(main, *argv):
    with pytest.raises(SystemExit) as e:
        main([*argv])
    return e.value.code


def test_options_of_fstab_become_those_of_dfs(called):
    options = (
        "rw,_netdev,nofail,noauto,noatime,user,x-systemd.automount,x-systemd.requires=a.service,"
        "exclusive,map_uid=1:2,map-uid=3:4,anon=5:6,noexec,cluster=/c/cluster.json"
    )
    assert ends(mount_main, "v:/a", "/m", "-n", "-o", options) == 0
    (arguments,) = called
    assert arguments == [
        "mount", "--noatime", "--exclusive", "--map-uid=1:2", "--map-uid=3:4", "--anon=5:6",
        "--noexec", "--cluster=/c/cluster.json", "--source=v:/a", "--", "v:/a", "/m",
    ]  # fmt: skip


def test_read_only_and_the_usual_cluster(called, monkeypatch):
    assert ends(mount_main, "v", "/m", "-ro", "acl") == 0
    usual = ["--source=v", "--cluster=/etc/dfs/cluster.json", "--", "v", "/m"]
    assert called == [["mount", "--acls", "--read-only", *usual]]
    monkeypatch.setenv("DFS_CLUSTER", "/other")
    assert ends(mount_main, "-v", "-o", "ro", "a b:", "/m") == 0
    assert called[1] == ["mount", "--read-only", "--", "a b:", "/m"]


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["v", "/m", "-o", "exclusiv"], "no option exclusiv"),
        (["v", "/m", "-o", "exclusive=1"], "takes no value"),
        (["v", "/m", "-o", "anon"], "needs a value"),
        (["v", "/m", "-o", "foreground"], "no option foreground"),
        (["v", "/m", "-x"], "no option -x"),
        (["v"], "usage: mount.dfs"),
        (["/root/v", "/m"], "write it as VOLUME:"),
    ],
)
def test_invalid_arguments_are_reported(called, capsys, argv, expected):
    assert ends(mount_main, *argv) == USAGE
    assert expected in capsys.readouterr().err
    assert not called


def test_sloppy_and_fake(called):
    assert ends(mount_main, "v", "/m", "-so", "exclusiv") == 0
    assert ends(mount_main, "v", "/m", "-f") == 0
    assert len(called) == 1


def test_exit_statuses_are_those_of_mount(called):
    for called.status, expected in ((1, FAILED), (2, USAGE), (130, INTERRUPTED)):
        assert ends(mount_main, "v", "/m") == expected
        assert ends(umount_main, "/m", "-l") == expected
    assert called[1] == ["umount", "--lazy", "--", "/m"]


def test_only_entries_of_fstab_are_protected_even_if_they_are_wrong(called, monkeypatch, tmp_path):
    protected = []
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(mount_helper, "try_to_protect", lambda path: protected.append(str(path)))
    monkeypatch.setenv("LIBMOUNT_FSTAB", str(tmp_path / "fstab"))
    (tmp_path / "fstab").write_text("v /m dfs nofail,exclusiv 0 0\n")
    assert ends(mount_main, "v", "/once") == ends(mount_main, "v", "/m", "-f") == 0
    assert ends(mount_main, "v", "/m", "-o", "exclusiv") == USAGE
    assert protected == ["/m"]


def test_systemd_does_not_unmount_before_the_programs_have_stopped(called, monkeypatch):
    phases = ["armed", "programs", "mounts", "done"]
    monkeypatch.setattr(mount_helper, "POLL", 0)
    monkeypatch.setattr(mount_helper, "_is_run_by_systemd", lambda: True)
    monkeypatch.setattr(mount_helper, "is_shutting_down", lambda: True)
    monkeypatch.setattr(mount_helper, "current_phase", lambda: phases.pop(0))
    assert ends(umount_main, "/m") == 0
    assert phases == called == []


@pytest.fixture
def at_boot(monkeypatch, tmp_path):
    """Makes systemd the caller, on a node. Returns the directories that were protected."""
    protected = []
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(mount_helper, "try_to_protect", lambda path: protected.append(str(path)))
    monkeypatch.setattr(mount_helper, "_is_run_by_systemd", lambda: True)
    monkeypatch.setattr(mount_helper, "DAEMONS", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "systemctl").write_text("#!/bin/sh\n")
    (tmp_path / "systemctl").chmod(0o755)
    return protected


def test_a_boot_does_not_protect_what_users_may_mount(called, at_boot):
    assert ends(mount_main, "v", "/a", "-o", "rw,users") == ends(mount_main, "v", "/b") == 0
    assert at_boot == ["/b"]


@pytest.mark.parametrize(("elsewhere", "attempts"), [(0, [False]), (1, [False, True])])
def test_a_slow_daemon_delays_only_a_mount_that_needs_it(
    at_boot, monkeypatch, tmp_path, elsewhere, attempts
):
    # `elsewhere` is the exit status of a mount before the local daemons have started: 0 if other
    # nodes serve the volume. `attempts` says for each attempt whether the daemons had started.
    started, seen = tmp_path / "started", []
    (tmp_path / "systemctl").write_text(
        f"#!/bin/sh\ntest $2 = --no-block && exit\n/bin/sleep 1 >&-\n: >'{started}'\n"
    )

    def run(_):
        seen.append(started.exists())
        return 0 if seen[-1] else elsewhere

    monkeypatch.setattr(mount_helper, "run", run)
    monkeypatch.setattr(mount_helper, "DAEMONS_TIMEOUT", 0.01)
    assert (ends(mount_main, "v", "/m"), seen) == (0, attempts)
