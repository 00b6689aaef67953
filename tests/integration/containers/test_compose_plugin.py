"""The Compose cluster and the volume plugin, with the real image, engine and Compose.

The host has its own network, /etc and /run.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from kubernetes import images

from dfs.admin.local import ClusterDir
from dfs.admin.mounting.mount_points import release
from tests.support.hosts.containers import REPO, Machine, image_environment
from tests.support.hosts.dockerengine import PLUGINS, Engine
from tests.support.plugins.needs import program_path, require
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.realtime, pytest.mark.mount, pytest.mark.slow]

IMAGE = re.search(r"image: (\S+)", (REPO / "deploy/docker/compose.yaml").read_text())[1]


class DockerHost:
    """A machine with an engine, Compose and a copy of `deploy/docker`."""

    def __init__(self, stack, image):
        self.stack = stack
        # The paths of pytest are too long for the engine's sockets.
        self.base = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.machine = stack.enter_context(Machine(self.base / "machine", []))
        self.engine = Engine(self.base, self.machine.enter)
        self.environment = {
            **image_environment(),
            "PYTHONDONTWRITEBYTECODE": "",
            "PATH": f"{sys.prefix}/bin:{os.environ['PATH']}",
            "DFS_MOUNTS": f"{self.machine.shared}/dfs",
            "HOME": str(self.base),
            "DOCKER_HOST": f"unix://{self.engine.socket}",
        }
        self.sh(f"""
            cd {self.machine.shared}
            mkdir upper work dfs
            mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work etc /etc
            mount -t tmpfs run /run
            mkdir -p ~/.docker/cli-plugins
            ln -s {program_path("docker-compose")} ~/.docker/cli-plugins/
        """)
        stack.callback(self.engine.close)
        self.engine.start().make_image()
        self.engine.docker("load", "-i", image)
        shutil.copytree(REPO / "deploy/docker", self.base / "deploy/docker")

    def start_cluster(self, volume):
        self.sh(f"""
            export COMPOSE_FILE=deploy/docker/compose.yaml
            docker compose up -d
            docker compose run --rm cli sh -ec 'dfs cluster bootstrap --wait 300; dfs volume create {volume}'
        """)

    def running(self):
        return set(self.engine.docker("ps", "--format={{.Names}}").stdout.split())

    def spawn(self, script, **options):
        process = subprocess.Popen(self._command(f"exec {script}"), env=self.environment, **options)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def _command(self, script):
        return [*self.machine.enter, "sh", "-ec", f"cd\n{script}"]

    def sh(self, script):
        """Run commands as in one root shell, which remembers `export`."""
        self.environment.update(re.findall(r"export (\w+)=(\S+)", script))
        subprocess.run(self._command(script), env=self.environment, check=True, timeout=400)

    def start_plugin(self):
        """Run the mount service as dfs-mounts.service does."""
        state, socket = self.base / "mounts", PLUGINS / "dfs.sock"
        service = f"dfs --cluster /etc/dfs/cluster.json mount-service --state {state}"
        self.stack.callback(self._kill_mounts, state)
        self.spawn(f"{service} --socket {socket}")
        self.sh(f"until test -S {socket}; do sleep 0.2; done")

    def _kill_mounts(self, state):
        for process, _ in ClusterDir(state).mounts():
            if pid := process.pid():
                self.sh(f"kill -9 {pid}")
        for target in state.glob("docker/*"):
            release(target)


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    require("dockerd", "docker", "docker-compose", "mmdebstrap", "micromamba")
    file = tmp_path_factory.mktemp("image") / "image.tar"
    images.save_dfs(IMAGE, file)
    yield file
    file.unlink()


@pytest.fixture
def host(image):
    with ExitStack() as stack:
        host = DockerHost(stack, image)
        yield host
        host.sh("docker compose --profile '*' logs --tail 15")  # pytest shows them after a failure


def manual_steps():
    text = (REPO / "docs/docker.md").read_text()
    section = text.split("## Using the plugin with the Compose cluster")[1].split("\n## ")[0]
    return "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL))


def test_volumes_survive_restarts_of_the_cluster_and_of_the_engine(host):
    engine = host.engine

    def run(script, *options):
        return engine.run(*options, "-vphotos:/photos", "ours", "sh", "-ec", script).stdout

    host.start_cluster("old")
    host.sh(manual_steps())
    host.sh("dfs --cluster /etc/dfs/cluster.json ls old:/")
    host.start_plugin()
    engine.docker("volume", "create", "-d", "dfs", "-o", "size=10GiB", "photos")
    digest = run("head -c 3000000 /dev/urandom | tee /photos/a | sha256sum", "--rm")

    host.sh("docker compose restart")
    assert run("sha256sum < /photos/a", "--rm") == digest

    app = "trap 'sleep 5; echo stop >&3; exit' TERM; exec 3>> /photos/log; echo start >&3"
    run(
        f"{app}; sync /photos/log; echo ready; sleep infinity & wait",
        "-d",
        "--name=app",
        "--restart=always",
    )
    wait_until(lambda: "ready" in engine.docker("logs", "app").stdout, 120)
    down = host.spawn("docker compose down")

    def down_waits():
        assert down.poll() is None, "the cluster has stopped under a mount"
        log = engine.docker("logs", "dfs-wait-for-mounts-1", check=False).stderr
        return "waiting for mount" in log

    wait_until(down_waits, 120, interval=1)
    engine.docker("exec", "app", "sh", "-ec", "cp /photos/a /photos/b; sync /photos/b")
    engine.docker("stop", "app")
    assert down.wait(120) == 0
    assert not host.running()
    host.sh("docker compose up -d; dfs cluster bootstrap --wait 300; docker start app")
    wait_until(lambda: engine.docker("logs", "app").stdout.count("ready") == 2, 120)

    engine.stop()
    engine.start()
    wait_until(
        lambda: engine.docker("logs", "app").stdout.count("ready") == 3, 120, engine.log.read_text
    )
    assert "Unable to locate plugin" not in engine.log.read_text()
    engine.docker("rm", "-f", "app")
    assert run("sha256sum < /photos/b", "--rm") == digest
    assert run("cat /photos/log", "--rm").split() == ["start", "stop", "start", "stop", "start"]
    engine.docker("volume", "rm", "photos")


# Appends without syncing until a write fails or its input ends, and prints the acknowledged bytes.
WRITER = """
import os, select, sys
file, size = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT), 0
size += os.write(file, b"x" * 100_000)
print("writing", flush=True)
try:
    while not select.select([0], [], [], 0.005)[0]:
        size += os.write(file, b"x" * 100)
finally:
    print(size, flush=True)
"""
MOUNTED = "timeout 200 sh -c 'until mountpoint -q $DFS_MOUNTS/fs; do sleep 1; done'"
SERVES = "curl -sSf --noproxy '*' --retry 7 --retry-all-errors http://127.0.0.1:9000/-/healthz"
NEW_IMAGE = f"docker commit $(docker create {IMAGE}) {IMAGE}"


def start_clients(host):
    host.sh("docker compose --profile mount up -d mount; docker compose --profile s3 up -d s3")
    host.sh(f"{MOUNTED}; {SERVES}")


@contextmanager
def writing(host, *, interrupted):
    """Write to the mount during the block, and then check every acknowledged byte."""
    host.sh("rm -f $DFS_MOUNTS/fs/file")
    command = f"python -c {shlex.quote(WRITER)} $DFS_MOUNTS/fs/file"
    writer = host.spawn(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert writer.stdout.readline() == b"writing\n"
    yield
    size = int(writer.communicate(timeout=200)[0])
    assert bool(writer.returncode) == interrupted
    host.sh(f"{MOUNTED}; {SERVES}; sync $DFS_MOUNTS/fs/file")
    stored = host.engine.docker("exec", "dfs-s3-1", "dfs", "cat", "default:/file").stdout
    intact = stored.count("x", 0, size)
    assert intact == size


def test_stopping_the_cluster_ends_the_clients_first(host):
    host.start_cluster("default")
    section = (REPO / "docs/s3.md").read_text().split("### Compose")[1]
    host.sh(re.search(r"```sh\n(.*?)```", section, re.DOTALL)[1])
    start_clients(host)
    for command in ("down", "stop", "--profile mount down"):
        with writing(host, interrupted=True):
            host.sh(f"docker compose {command}")
            assert not host.running()
            host.sh("test -d $DFS_MOUNTS/fs; ! touch $DFS_MOUNTS/fs/local")
            host.sh("docker compose up -d")
            start_clients(host)
    host.sh("docker compose --profile '*' down --volumes")
    assert not host.engine.docker("volume", "ls", "-q").stdout


def test_the_mount_keeps_serving_while_daemons_restart(host):
    host.start_cluster("default")
    start_clients(host)
    for script in (
        "docker compose stop node1-metadata; docker compose start node1-metadata",
        "docker compose restart",
        f"{NEW_IMAGE}; docker compose up -d",
    ):
        with writing(host, interrupted=False):
            host.sh(script)


def test_clients_that_restart_with_the_daemons_lose_nothing(host):
    host.start_cluster("default")
    start_clients(host)
    compose = "docker compose --profile mount --profile s3"
    for script in (f"{NEW_IMAGE}; {compose} up -d", f"{compose} restart"):
        with writing(host, interrupted=True):
            host.sh(script)
    with writing(host, interrupted=True):
        host.engine.stop()
        host.engine.start()
