"""Every administrative command leaves a line in the audit log that says who changed what.

A new command fails the first test until it has a step in one of the stories, or is in `UNLOGGED`.
"""

import json
import re
import shlex

import click
import pytest

from dfs.cli.commands import cli
from dfs.wire.catalogue import DECLARATIONS
from tests.support.clusters.localcluster import LocalCluster, free_ports
from tests.support.waiting import wait_until

UNLOGGED = {
    "They only read.": """
        backup check, backup claims, backup list, cat, client list, cluster map,
        cluster node list, cluster node staged, cluster plan, cluster status, cluster wait,
        config check, config example, context list, dashboard login, df, diff, doctor, du, find,
        gc status, gc why, get, health, health explain, help, hints doubtful, hints list,
        history list, kv export, kv get, kv list, kv lsm, kv scan, kv where, locks, log, ls,
        mirror status, mirror wait, node list, node members, node ok-to-stop, quota list, send,
        sim, site status, site wait, snapshot list, stat, tail, top, user key list, user list,
        version, volume info, volume list, warmup, watch, where""",
    "They change files or keys, as any client does.": """
        chmod, chown, conflicts, cp, fsck, kv add, kv delete, kv discard, kv import, kv increment,
        kv put, mkdir, mv, put, restore, rm, saved-changes apply, site sync, sync""",
    "They change only this machine, and send no request for that.": """
        client log-level, cluster down, cluster init, cluster recover, cluster up, context add,
        context remove, context use, mount, mount-point protect, mount-point release, node format,
        node setup, saved-changes discard, saved-changes list, umount""",
    "They run a service or a workload, whose changes are those of other commands.": """
        backup fill-claims, bench, csi, dashboard, kubernetes-failover, kubernetes-setup, kv serve,
        mount-service, s3 serve""",
}

# They need a failure, an older release or another machine first.
# Each sends only this request, which has a line.
BY_REQUEST = {
    "client unfence": "vol.fence",
    "cluster bootstrap": "jrnl.genesis",
    "cluster cancel": "map.propose",
    "cluster secure": "auth.adopt",
    "cluster upgrade": "kv.upgrade",
    "hints discard": "hints.resolve",
    "hints drop": "hints.drop",
    "hints restore": "hints.resolve",
    "node disk replace": "map.propose",
    "node join": "auth.join",
}

# A story has rows of a command, its arguments, and a pattern for one of its lines. A row without a
# pattern only prepares others. `peer` runs a command in the second cluster.
VOLUMES = [
    ("volume create", "v --encrypt", r'"volume.set".*"name": "v".*"encrypted": true'),
    ("volume rekey", "v --new-key-file new.key", r'"volume.key", "volume": "\w{32}"}'),
    ("volume delete", "--yes v", r'"volume.delete", "name": "v"'),
    ("volume create", "w", r'"volume.set".*"name": "w"'),
    ("volume set", "w --history 1h:2d", r'"volume.set".*"name": "w".*"history": "1h:2d"'),
    ("volume set", "w --quota-files 77", r'"volume.quota".*"files": 77'),
    ("volume set", "w --copies 1", r'"volume.copies".*"copies": 0'),  # the default
    ("mkdir", "w:/d w:/e", None),
    ("quota set", "w:/d --files 5", r'"volume.directory_quotas".*"files": 5'),
    ("quota remove", "w:/d", r'"volume.directory_quotas".*"deleted": true'),
    ("quota set", "w:/e --files 6", r'"files": 6'),
    ("rm", "-r w:/e", None),
    ("quota prune", "w", r'"volume.directory_quotas".*"deleted": true'),
    ("put", "new.key w:/f", None),
    ("snapshot create", "w s", r'"snapshot.create".*"snapshot": "s"'),
    ("volume clone", "w copy", r'"name": "copy".*"cloned": true'),
    ("send", "w --snapshot s -o stream", None),
    ("receive", "got -i stream", r'"volume.set".*"name": "got"'),
    ("snapshot rollback", "w s", r'"vol.rollback", "volume"'),
    ("gc run", "", r'"gc.run"'),
    ("history list", "copy --json", None),
    ("rm", "copy:/f", None),
    ("history purge", "copy:/f", r'"history.delete".*"restore_points": [1-9]'),
    ("snapshot delete", "w s", r'"snapshot.delete".*"snapshot": "s"'),
    ("backup add", "w --to {here}/backups", r'"backup/w/policy".*"keep": \d+, "target": "/'),
    ("backup run", "w", r'"snapshot.create"'),
    ("backup adopt", "w", r'"backup/w/'),
    ("backup restore", "w back", r'"volume.set".*"name": "back"'),
    ("backup remove", "w", r'"backup/w/policy", "deleted": true'),
    ("client evict", "--force w/0123456789abcdef", r'"client": "0123456789abcdef"'),
    ("user add", "ann --grant w:ro", r'"user/ann".*"name": "w", "mode": "ro", "history": false'),
    ("user grant", "ann w:rw+history", r'"user/ann".*"mode": "rw", "history": true'),
    ("user key add", "ann", r'"access-key/DFSK\w+", "user": "ann"'),
    ("user key remove", "{key}", r'"access-key/DFSK\w+", "deleted": true'),
    ("user revoke", "ann w", r'"user/ann".*"volumes": \[\]'),
    ("user reissue", "ann", r'"auth.certify", "user": "ann"'),
    ("user rotate", "ann --keep-old", r'"user/ann".*"rotating": true'),
    ("user finish", "ann", r'"user/ann".*"rotating": false'),
    ("user delete", "ann", r'"user/ann", "deleted": true'),
    ("kv upgrade", "", r'"kv.upgrade"'),
    ("kv create", "carts/ --type set", r'"keyspace.set", "prefix": "carts/", "type": "set"'),
    ("kv set", "carts/ --ttl 60s", r'"keyspace.set", "prefix": "carts/".*"ttl": 60'),
    ("kv drop", "--yes carts/", r'"keyspace.delete", "prefix": "carts/"'),
    ("cluster set", "--out-after 2h", r'"map/settings".*"out_after": 7200'),
    ("gc rate", "500", r'"map/settings".*"gc_rate": 500'),
    ("gc pause", "", r'"gc/paused"}'),
    ("gc resume", "", r'"gc/paused", "deleted": true'),
    ("health mute", "NODE_DOWN --for 1h", r'"muted": \[{"code": "NODE_DOWN"'),
    ("health unmute", "NODE_DOWN", r'"health/mutes", ("muted": \[\]|"deleted")'),
    ("node log-level", "node1 info", r'"level": '),
    ("node workers", "node1 --run scrub", r'"worker": "scrub"'),
]
LINKS = [
    ("volume create", "m", None),
    ("mirror add", "m busan --to {peer} --as seoul", r'"name": "m".*"peers": {"busan"'),
    ("mirror pause", "m", r'"name": "m".*"paused": true'),
    ("mirror resume", "m", r'"name": "m".*"paused": false'),
    ("mirror wait", "m", None),
    ("peer mirror promote", "m --force", r'"name": "m".*"geo"'),
    ("mirror demote", "m", r'"name": "m".*"busan": \["source"'),
    ("mirror remove", "m busan", r'"volume.set".*"name": "m"(?!.*busan)'),
    ("volume create", "s", None),
    ("site add", "s busan --to {peer} --as seoul", r'"name": "s".*"peers": {"busan"'),
    ("site policy", "s *.log=union", r'"name": "s".*"\*.log", "union"'),
    ("site pause", "s", r'"name": "s".*"paused": true'),
    ("site resume", "s", r'"name": "s".*"paused": false'),
    ("site wait", "s", None),
    ("site link", "s --with {peer}", r'"key": "geo/\w{32}/busan"}'),
    ("site remove", "s busan", r'"volume.set".*"name": "s"(?!.*busan)'),
]
NODES = [
    ("cluster credential rotate", "--keep-old -o new.dfs", r'"changes": {"operators"'),
    ("cluster node weight", "--role chunk node1 2", r'"staged": .*"weight", "node1"'),
    ("cluster node address", "node2 --chunk {spare}", r'"staged": .*"address", "node2"'),
    ("cluster node reset", "", r'"map/staged", ("deleted": true|"staged": \[\])'),
    ("cluster node add", "node4 node5", r'"staged": .*"add".*"node4"'),
    ("cluster node drain", "node2", r'"staged": .*"drain", "node2"'),
    ("cluster node undrain", "node2", r'"staged": .*"undrain", "node2"'),
    ("cluster node remove", "node2", r'"staged": .*"remove", "node2"'),
    ("cluster node replace", "node3 node6", r'"staged": .*"replace", "node3"'),
    ("cluster node reset", "", None),
    ("cluster erasure", "--enable 2+1", r'"erasure": {"old": \[\], "new": \["2\+1"\]}'),
    ("cluster node place", "--rack r9 node1", r'"staged": .*"r9"'),
    ("cluster apply", "--epoch {epoch}", r'"map.propose".*"node node1": .*"new": .*"rack": "r9"'),
    ("cluster wait", "", None),
    ("cluster invite", "node2", r'"auth.invite"'),
    ("cluster credential finish", "new.dfs", r'"changes": {"operators"'),
]
GROWTH = [
    ("node disk add", "node1 {here}/two", r'"node node1-disk2": {"old": null'),
    ("cluster wait", "", None),
    ("node disk remove", "node1-disk2", r'"leaving": {"old": \[\], "new": \["node1-disk2"\]}'),
    ("cluster node add", "node2 node3", None),
    ("cluster copies", "3", r'"staged": .*"copies", 3'),
]
SECRETS = re.compile(r"passphrase|PRIVATE KEY|CERTIFICATE|\\\\x")  # The last is any binary value.


def commands(group=cli, path=()):
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        is_group = isinstance(command, click.Group)
        if not command.hidden and (not is_group or command.invoke_without_command):
            yield " ".join((*path, name))
        if is_group:
            yield from commands(command, (*path, name))


def test_each_command_has_a_line_or_a_reason():
    rows = VOLUMES + LINKS + NODES + GROWTH
    logged = {command.removeprefix("peer ") for command, _, pattern in rows if pattern}
    unlogged = [name.strip() for names in UNLOGGED.values() for name in names.split(",")]
    assert sorted([*logged, *BY_REQUEST, *unlogged]) == sorted(commands())
    assert all(DECLARATIONS[method].audit for method in BY_REQUEST.values())


class AuditedCluster(LocalCluster):
    """A cluster whose daemons share one audit log, and its administrator `boss`."""

    def __init__(self, base, **layout):
        base.mkdir()
        super().__init__(base, **layout)
        self.audit = base / "audit"
        self.boss = base / "boss.dfs"
        self.env |= {"DFS_TIMEOUT": "90", "DFS_KEY_FILE": "old.key"}

    def start(self):
        self.init()
        (self.dir / "dfs.toml").write_text(f'[daemon]\naudit = "{self.audit}"\n')
        self.up().dfs("user", "add", "boss", "--admin", "-o", self.boss)
        return self


@pytest.fixture
def start(tmp_path):
    started = []

    def start(name, nodes=1, disks=0):
        started.append(AuditedCluster(tmp_path / name, nodes=nodes, disks=disks))
        return started[-1].start()

    yield start
    for cluster in started:
        cluster.destroy()


def unlogged_steps(story, here, cluster, peer=None, *, as_boss=True):
    """Run a story, and return the steps that leave no matching line of their caller."""
    values = {"here": here, "peer": peer and peer.dir, "spare": f"tcp://127.0.0.1:{free_ports(1)}"}
    missing = []
    secrets = []
    for command, arguments, pattern in story:
        where = peer if command.startswith("peer ") else cluster
        words = command.removeprefix("peer ").split() + shlex.split(arguments.format(**values))
        before = len(where.audit.read_text().splitlines())
        identity = ["--cluster", where.boss] if as_boss else []
        output = where.dfs(*identity, *words, cwd=here, timeout=300).stdout
        if command == "history list":  # The next GC cycle makes the first restore point.
            wait_until(lambda w=words: json.loads(cluster.dfs(*w).stdout), 200)
        values |= dict(re.findall(r"--(epoch) (\d+)", output))
        for key, secret in re.findall(r"KEY_ID=(\w+).*KEY=(\w+)", output, re.DOTALL):
            values["key"] = key
            secrets.append(secret)
        lines = where.audit.read_text().splitlines()[before:]
        own = [line for line in lines if not as_boss or '"who": "user boss/' in line]
        done = [line for line in own if "did" in json.loads(line)]
        if pattern and not any(re.search(pattern, line) for line in done):
            missing.append((command, lines))
    text = cluster.audit.read_text()
    assert [line for line in text.splitlines() if SECRETS.search(line)] == []
    assert not any(secret in text for secret in secrets)
    assert '"undecoded"' not in text
    return missing


@pytest.mark.full
def test_changes_of_volumes_users_and_settings_are_logged(start, tmp_path):
    (tmp_path / "backups").mkdir()
    for name in ("old", "new"):
        (tmp_path / f"{name}.key").write_text(f"the {name} passphrase")
    assert unlogged_steps(VOLUMES, tmp_path, start("seoul")) == []


@pytest.mark.full
def test_changes_of_mirrors_and_sites_are_logged(start, tmp_path):
    assert unlogged_steps(LINKS, tmp_path, start("seoul"), start("busan")) == []


@pytest.mark.full
def test_changes_of_the_cluster_map_are_logged(start, tmp_path):
    assert unlogged_steps(NODES, tmp_path, start("seoul", nodes=3), as_boss=False) == []


@pytest.mark.full
def test_changes_of_disks_are_logged(start, tmp_path):
    (tmp_path / "two").mkdir()
    assert unlogged_steps(GROWTH, tmp_path, start("seoul", disks=1), as_boss=False) == []


@pytest.mark.full
def test_permitted_commands_of_a_user_leave_no_refusal(start, tmp_path):
    cluster = start("seoul")
    (tmp_path / "f").write_text("text")
    cluster.dfs("volume", "create", "v")
    cluster.dfs("put", tmp_path / "f", "v:/f")
    cluster.dfs("snapshot", "create", "v", "s")
    common = """volume info v, volume list, df, df v:/, du v:/, ls -l v:/, stat v:/f, cat v:/f,
        find v:/, where v:/f, get -f v:/f g, sync v:/ d, quota list v, client list, locks v,
        kv list, version"""
    writes = "put -f f v:/g, cp v:/g v:/h, mv v:/h v:/i, chmod 600 v:/i, rm v:/i, kv put k1 1"
    history = """snapshot list v, history list v, log v:/f, diff v --from s, cat --at s v:/f,
        restore v:/f --at s --to v:/old"""
    refusals = {}
    for name, grant, lines in [
        ("ro", "ro", [common]),
        ("rw", "rw+history", [common, writes, history]),
    ]:
        cluster.dfs("user", "add", name, "--grant", f"v:{grant}", "--keys", "k", cwd=tmp_path)
        for command in ",".join(lines).split(","):
            before = len(cluster.audit.read_text())
            cluster.dfs("--cluster", f"{name}.dfs", *command.split(), cwd=tmp_path)
            if found := re.findall(r'"refused": "(.*)"', cluster.audit.read_text()[before:]):
                refusals[name, command.strip()] = found
    assert refusals == {}
