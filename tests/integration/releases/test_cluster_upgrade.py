"""`dfs cluster upgrade` leads through an upgrade, and a mount follows to a new installation."""

import json
import os
import signal
import site
import subprocess
import venv
from pathlib import Path

import pytest

from dfs.mounts.serving import servers_of
from dfs.system.command_line import command_line
from dfs.version import VERSION
from tests.support.clusters.mixedversions import ROOT, Versions
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]
WAIT = 60  # seconds


@pytest.fixture
def cluster(tmp_path):
    cluster = Versions(tmp_path, nodes=1)
    try:
        yield cluster
    finally:
        cluster.tree = ROOT
        cluster.destroy()


def upgrade(cluster, *options):
    done = cluster.dfs("cluster", "upgrade", "--json", *options, check=False)
    shown = json.loads(done.stdout)
    assert done.returncode == (not shown["finished"])
    return shown


def unfinished(cluster):
    checks = json.loads(cluster.dfs("health", "--json", check=False).stdout)["checks"]
    return next((x["details"] for x in checks if x["code"] == "UPGRADE_UNFINISHED"), {})


def check_older_user(cluster, tree, place):
    """Until the switch, an older client can decode the replies that have grown since."""
    credential = place / "ann.dfs"
    cluster.dfs("user", "add", "ann", "--grant", "v:ro+history", "--output", credential)
    cluster.dfs("snapshot", "create", "v", "s")
    past = cluster.mount("v", place / "past", "--at", "s")
    wait_until(lambda: " past " in cluster.dfs("client", "list", "v").stdout, WAIT)
    cluster.tree = tree
    assert cluster.dfs("cat", "--cluster", credential, "v:/file").stdout == "kept"
    assert "past" not in cluster.dfs("client", "list", "v").stdout
    cluster.tree = ROOT
    cluster.umount(past)


def test_the_command_names_each_step_and_switches_last(cluster, released_with_fences, tmp_path):
    cluster.tree = released_with_fences
    cluster.init().up()
    cluster.dfs("volume", "create", "v")
    where = cluster.mount("v", tmp_path / "mount")
    (where / "file").write_text("kept")
    cluster.tree = ROOT
    assert f"{where}" in cluster.dfs("client", "list").stdout
    shown = upgrade(cluster, "--force")
    assert [daemon["release"] for daemon in shown["daemons"]] == ["0.5.0", "0.5.0"]
    assert shown["next_step"].endswith("node1 (metadata), node1 (chunkserver)")

    cluster.exchange("node1", ROOT)
    wait_until(lambda: "runs dfs 0.5.0" in unfinished(cluster).get("clients", ""), WAIT)
    shown = upgrade(cluster)
    assert (shown["format"], [x["release"] for x in shown["clients"]]) == (3, ["0.5.0"])
    assert f"{where}" in shown["next_step"]
    assert f"{where}" in cluster.refused("kv", "upgrade")
    cluster.umount(where)
    check_older_user(cluster, released_with_fences, tmp_path)

    wait_until(lambda: [*unfinished(cluster)] == ["cluster"], WAIT)
    assert upgrade(cluster, "--dry-run")["format"] == 3
    cluster.tree = released_with_fences
    cluster.dfs("kv", "upgrade")  # The command does not count itself as a client that breaks.
    cluster.tree = ROOT
    assert "upgrade of this cluster is finished" in cluster.dfs("cluster", "upgrade").stdout
    assert not unfinished(cluster)
    assert cluster.dfs("cat", "v:/file").stdout == "kept"
    cluster.tree = released_with_fences
    refusal = cluster.refused("mount", "v", where)
    assert f"runs dfs 0.5.0, but the cluster runs dfs {VERSION}" in refusal


def install(tree, place):
    """Create an environment with the release in `tree`, and return its interpreter."""
    venv.create(place, symlinks=True)
    (packages,) = place.glob("lib/python*/site-packages")
    paths = [str(tree), *site.getsitepackages(), f"{tree}/dfs/launchers"]
    (packages / "release.pth").write_text("\n".join(paths))
    return place / "bin/python"


def test_a_mount_moves_to_the_installation_that_upgrades_it(cluster, released_previous, tmp_path):
    old = install(released_previous, tmp_path / "old")
    new = install(ROOT, tmp_path / "new")
    cluster.init().up()
    cluster.dfs("volume", "create", "v")
    environment = {name: value for name, value in cluster.env.items() if name != "PYTHONPATH"}
    environment["DFS_CLUSTER"] = str(cluster.dir / "cluster.json")

    def dfs(interpreter, *words):
        command = [interpreter, "-P", "-m", "dfs.cli.main", *words]
        subprocess.run(command, env=environment, check=True, timeout=WAIT)

    def interpreter_of(supervisor):
        (server,) = servers_of(supervisor)
        return Path(os.fsdecode(command_line(server)[0]))

    supervisors = {}
    for name in ("upgraded", "other"):
        (tmp_path / name).mkdir()
        pid_file = tmp_path / f"{name}.pid"
        dfs(old, "mount", "--survive", "--pid-file", pid_file, "v", tmp_path / name)
        supervisors[name] = int(pid_file.read_text())
    try:
        with open(tmp_path / "upgraded/log", "wb", buffering=0) as log:
            log.write(b"before")
            dfs(new, "mount", "--upgrade", "v", tmp_path / "upgraded")
            log.write(b" and after")
            assert interpreter_of(supervisors["upgraded"]) == new
            (server,) = servers_of(supervisors["upgraded"])
            os.kill(server, signal.SIGKILL)
            os.fsync(log.fileno())
            assert interpreter_of(supervisors["upgraded"]) == new
        assert [x["release"] for x in upgrade(cluster)["clients"]] == ["0.7.0", VERSION]
        dfs(old, "mount", "--upgrade", "v", tmp_path / "other")
        assert interpreter_of(supervisors["other"]) == old
        assert (tmp_path / "other/log").read_bytes() == b"before and after"
    finally:
        for name in supervisors:
            dfs(new, "umount", tmp_path / name)
