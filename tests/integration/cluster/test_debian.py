"""The manual's commands for systemd, as they are written there, on machines that have only dfs."""

import json
import re

import pytest
from manual.pages import blocks

from tests.support.rig.debian import REPO, debian_machines
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.realtime, pytest.mark.mount]

PAGES = ("install.md", "operations.md", "disks.md", "disaster-recovery.md")
BLOCKS = [text for page in PAGES for text in blocks((REPO / "docs" / page).read_text(), "sh")]


def block(beginning):
    """The manual's command block with the given beginning, adapted to the test's addresses."""
    (found,) = [text for text in BLOCKS if text.startswith(beginning)]
    return found.replace("10.0.0.", "10.99.0.")


def pasted(output):
    """Map each node name to the command line that `dfs` printed for its machine."""
    return {name: line.strip() for line, name in re.findall(r"(dfs node join (\S+) .*)", output)}


def change(machine, beginning):
    """Stage a change of members and apply it, with the epoch that the plan shows."""
    stage, *rest = block(beginning).splitlines()
    plan, apply = rest or block("dfs cluster plan").splitlines()
    machine.sh(stage)
    epoch = json.loads(machine.sh(f"{plan} --json"))["epoch"]
    return re.sub(r"--epoch \d+", f"--epoch {epoch}", apply)


def apply(machine, command, newcomer, options=""):
    """Apply a change, and run the join command that it prints on the new node's machine."""
    with machine.begin(command) as applying:
        output = []
        for line in applying.stdout:
            output.append(line)
            for join in pasted(line).values():
                newcomer.sh(join + options)
    assert applying.returncode == 0, "".join(output) + machine.journal()


def install(one, two, three):
    """Create the cluster and its first volume; returns the command that mounts the volume."""
    lines = pasted(one.sh(block("dfs cluster init --machines")))
    assert list(lines) == ["node2", "node3"]
    assert "once node3 has joined" in two.sh(lines["node2"])
    assert "the cluster is complete" in three.sh(lines["node3"])
    create, mount = block("dfs volume create").splitlines()
    one.sh(create)
    return mount


@pytest.mark.full
def test_three_machines_become_a_cluster_move_and_are_replaced(tmp_path):
    with debian_machines(tmp_path, ["node1", "node2", "node3", "node4"]) as machines:
        one, two, three, four = machines.values()
        mount = install(one, two, three)
        for machine in (one, three):
            machine.sh(mount)
        one.sh("seq 99999 > /mnt/dfs/photos/a && sync /mnt/dfs/photos/a")
        assert three.sh("cat /mnt/dfs/photos/a").endswith("\n99999\n")

        # the command of the backup timer, with the credential of a node that has joined
        three.sh("mkdir /mnt/backup && dfs backup add photos --to /mnt/backup")
        three.sh("test -e /run/test/enable-dfs-backup.timer")
        run = three.sh("sed -n s/^ExecStart=//p /etc/systemd/system/dfs-backup.service")
        assert "verified full backup" in three.sh(run)

        # options of the file, which daemons and mounts read when they start
        one.sh("sed -i 's/^#metrics = 9101/metrics = 9101/' /etc/dfs/dfs.toml; dfs config check")
        one.sh("systemctl restart dfs-metadata@node1")
        ask = "import urllib.request as u; print(u.urlopen('http://127.0.0.1:9101/healthz').read())"
        probe = f'python3 -c "{ask}" 2>/dev/null || true'  # It answers 503 while it catches up.
        wait_until(lambda: "ok" in one.sh(probe), 60, "the restarted daemon is ready")

        three.change_address("10.99.0.13")
        one.sh(change(one, "dfs cluster node address node3"))
        wait_until(lambda: healthy(one), 60, "node3 is where it is now")

        two.destroy()
        apply(one, change(one, "dfs cluster node replace node2 node4"), four)
        assert {node["name"] for node in healthy(one)} == {"node1", "node3", "node4"}
        assert four.sh("dfs cat photos:/a").endswith("\n99999\n")
        one.sh("dfs fsck --all-copies photos")


@pytest.mark.full
def test_a_shutdown_commits_dirty_data_before_the_daemons_stop(tmp_path):
    with debian_machines(tmp_path, ["node1"]) as machines:
        one = machines["node1"]
        one.sh(f"dfs cluster init --machines {one.address}")
        one.sh("dfs volume create photos")
        one.sh("echo DFS_MOUNT_OPTIONS=--exclusive > /etc/dfs/mount-photos.env")
        one.sh("systemctl start dfs-mount@photos")
        # The kernel holds the write, because nothing closes a descriptor of the file.
        write = "f = open('/mnt/dfs/photos/a', 'wb', 0); f.write(b'unsynced')"
        wait = "print('written', flush=True); import signal; signal.pause()"
        with one.begin(f'python3 -c "{write}; {wait}" &') as writer:
            assert writer.stdout.readline() == "written\n"
        one.sh("systemctl poweroff", timeout=300)
        assert "not permitted" in one.sh("touch /mnt/dfs/photos/local", check=False).stderr
        one.sh("systemctl start dfs-metadata@node1 dfs-chunkserver@node1")
        wait_until(lambda: healthy(one), 120, "the node has restarted")
        assert one.sh("dfs cat photos:/a") == "unsynced"


@pytest.mark.slow
def test_failed_disks_are_replaced(tmp_path):
    with debian_machines(tmp_path, ["node1", "node2", "node3"]) as machines:
        one, two, three = machines.values()
        install(one, two, three)
        one.sh("seq 99999 > a && dfs put a photos:/a")

        two.sh("systemctl stop dfs-chunkserver@node2")
        two.sh("mount -t tmpfs -o mode=755 new /var/lib/dfs/node2/chunks")
        two.sh("mkdir /var/lib/dfs/node2/chunks/lost+found")
        chown, _ = block("chown dfs:dfs").splitlines()
        two.sh(chown)
        two.sh(one.sh("dfs cluster invite node2"))
        wait_until(lambda: complete(one), 60, "the empty chunkserver has its replicas")

        two.sh(block("systemctl disable --now"))
        two.sh("rm -r /var/lib/dfs/node2/metadata; mkdir /var/lib/dfs/node5")
        two.sh("mount -t tmpfs -o mode=755 new /var/lib/dfs/node5")
        apply(one, change(one, "dfs cluster node replace node2 node5"), two)
        assert {node["name"] for node in healthy(two)} == {"node1", "node3", "node5"}
        assert two.sh("dfs cat photos:/a").endswith("\n99999\n")
        assert complete(one)


@pytest.mark.slow
def test_the_cluster_is_recovered_from_one_machine(tmp_path):
    with debian_machines(tmp_path, ["node1", "node2", "node3", "node4"]) as machines:
        one, two, three, four = machines.values()
        mount = install(one, two, three)
        one.sh("seq 99999 > a && dfs put a photos:/a")
        wait_until(lambda: complete(one), 60, "every node has the file")
        two.destroy()
        three.destroy()

        one.sh("echo y | " + block("dfs cluster recover"))
        start, status = block("systemctl start").splitlines()
        one.sh(start)
        assert "available, 1 node" in one.sh(status)
        one.sh("dfs fsck photos")
        one.sh(mount)
        assert one.sh("cat /mnt/dfs/photos/a").endswith("\n99999\n")

        apply(one, change(one, "dfs cluster node add node4"), four)
        assert json.loads(four.sh("dfs cluster status --json"))["copies"] == 2
        assert complete(four)
        one.sh("dfs cluster map --update")


def complete(machine):
    """Whether all replicas of the volume's data exist."""
    return machine.sh("dfs fsck --all-copies photos", check=False).returncode == 0


def healthy(machine):
    """Return the nodes if all their daemons are healthy, and [] otherwise."""
    done = machine.sh("dfs cluster status --json", check=False)
    nodes = json.loads(done.stdout or "{}").get("nodes", [])
    roles = [role for node in nodes for role in node["roles"].values()]
    return nodes if all(role["up"] and not role.get("unhealthy") for role in roles) else []


@pytest.mark.full
def test_disks_are_added_to_a_secure_cluster(tmp_path):
    mount = "for d in {}; do mkdir -p /srv/disk$d; mount -t tmpfs -o size={} disk /srv/disk$d; done"

    def refusal(machine, command):
        done = machine.sh(command, check=False)
        assert done.returncode == 1, done
        return done.stderr

    with debian_machines(tmp_path, ["node1", "node2"]) as machines:
        one, two = machines.values()
        one.sh(f"dfs cluster init --machines {one.address}; dfs cluster bootstrap")
        one.sh("""printf '[chunkserver]\nmetrics = "9102"\n' > /etc/dfs/dfs.toml""")
        add, replace = block("dfs node disk add"), block("dfs node disk replace")
        one.sh(mount.format(1, "2g"))
        assert "no file system is mounted at /srv/disk2" in refusal(one, add)
        one.sh("mkdir /srv/disk2; mount --bind /srv/disk1 /srv/disk2")
        assert "the same file system" in refusal(one, add)
        one.sh(f"umount /srv/disk2; {mount.format(2, '4g')}")
        small, large = json.loads(one.sh(f"{add.strip()} --json", timeout=400))["disks"]
        assert large["weight"] == pytest.approx(2 * small["weight"], rel=0.02)
        last = json.loads(one.sh("dfs cluster status --json"))["nodes"][2]["roles"]["chunkserver"]
        assert (last["metrics"], last["disk_path"]) == ("127.0.0.1:9104", "/srv/disk2")
        assert not last["open"]

        one.sh("dfs cluster wait; systemctl stop dfs-chunkserver@node1-disk2; umount /srv/disk2")
        assert "failed" in refusal(one, "systemctl start dfs-chunkserver@node1-disk2")
        assert "no file system is mounted" in refusal(one, replace)
        assert not one.sh("ls -A /srv/disk2")
        one.sh(f"{mount.format(2, '4g')}; {replace}")

        # A machine with only disks uses the credential of the first, until that is removed.
        two.sh(mount.format("1 2", "2g"))
        stage = f"dfs cluster node add node2-disk1 --chunk tcp://{two.address}:7402 --json"
        epoch = json.loads(one.sh(stage))["epoch"]
        apply(one, f"dfs cluster apply --epoch {epoch}", two, " --disk /srv/disk1")
        two.sh("dfs node disk add node2 /srv/disk2; dfs node disk remove node2-disk1", timeout=400)
        two.sh("umount /srv/disk1; test ! -e /var/lib/dfs/node2-disk1")
        status = json.loads(two.sh("dfs cluster status --json"))
        assert [(x["disks_up"], x["disks"]) for x in status["machines"]] == [(3, 3), (1, 1)]


@pytest.mark.slow
def test_disks_are_set_up_from_the_node_list(tmp_path):
    (nodes,) = blocks((REPO / "docs/disks.md").read_text(), "yaml")
    with debian_machines(tmp_path, ["node1"]) as machines:
        one = machines["node1"]
        one.sh(f"cat > /nodes.yaml <<'END'\n{nodes.replace('10.0.0.1', one.address)}END")
        output = one.sh(
            "dfs node setup; dfs cluster init --secure --spec /nodes.yaml --dir /etc/dfs"
        )
        format_, add = re.findall(r"dfs node (?:format|disk add) .*", output)
        one.sh(format_.replace("NAME", "node1").replace("DIR", "/var/lib/dfs/node1"))
        one.sh("chown -R dfs /var/lib/dfs; mkdir /srv; systemctl start dfs-metadata@node1")
        disks = json.loads(one.sh(f"{add} --allow-directory --json"))["disks"]
        assert [(x["name"], x["weight"]) for x in disks] == [
            ("node1-disk1", 8),
            ("node1-disk2", 16),
        ]
        one.sh("dfs cluster bootstrap; dfs volume create v; dfs put /bin/bash v:/; dfs fsck v")


@pytest.mark.slow
def test_a_cluster_of_two_machines_can_create_volumes(tmp_path):
    with debian_machines(tmp_path, ["node1", "node2"]) as machines:
        one, two = machines.values()
        lines = pasted(one.sh(f"dfs cluster init --machines {one.address},{two.address}"))
        assert "the cluster is complete" in two.sh(lines["node2"])
        one.sh("dfs volume create photos")
