"""The manual's steps for the volume plugin with the Compose cluster, on a real Docker engine.

The host has its own network, /etc and /run. The image is empty, and containers get this machine's
/usr and the checkout instead, because building the real one needs a registry.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from dfs.admin.local import ClusterDir
from tests.support.hosts.containers import REPO, UID, Machine, image_environment
from tests.support.hosts.dockerengine import PLUGINS, Engine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.realtime, pytest.mark.mount, pytest.mark.slow]

COMPOSE = shutil.which("docker-compose", path=f"{sys.prefix}/compose/bin")


class DockerHost:
    """A machine with an engine, Compose and a copy of `deploy/docker`."""

    def __init__(self, stack):
        self.stack = stack
        # The paths of pytest are too long for the engine's sockets.
        self.base = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.machine = stack.enter_context(Machine(self.base / "machine", []))
        self.engine = Engine(self.base, self.machine.enter)
        self.environment = {
            **image_environment(),
            "PYTHONDONTWRITEBYTECODE": "",
            "PATH": f"{sys.prefix}/bin:{os.environ['PATH']}",
            "HOME": str(self.base),
            "DOCKER_HOST": f"unix://{self.engine.socket}",
        }
        self.sh(f"""
            cd {self.machine.shared}
            mkdir upper work
            mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work etc /etc
            mount -t tmpfs run /run
            mkdir -p ~/.docker/cli-plugins
            ln -s {COMPOSE} ~/.docker/cli-plugins/
            # Compile the programs once, because the read-only containers cannot keep the result.
            python -c 'import dfs.metadata.node, dfs.chunkserver.service'
            for program in metadata chunkserver dfs.cli.main; do python -m $program --help; done
        """)
        stack.callback(self.engine.close)
        self.engine.start().make_image()
        self._substitute_image()

    def _substitute_image(self):
        file = shutil.copytree(REPO / "deploy/docker", self.base / "deploy/docker") / "compose.yaml"
        compose = yaml.safe_load(file.read_text())
        places = sorted({"/usr", "/etc/ld.so.cache", str(REPO), sys.prefix, sys.base_prefix})
        for service in compose["services"].values():
            service["volumes"] += [f"{sys.prefix}:/opt/dfs:ro", *(f"{p}:{p}:ro" for p in places)]
        file.write_text(yaml.safe_dump(compose))
        changes = [f"--change=ENV {name}={value}" for name, value in image_environment().items()]
        changes.append(f"--change=USER {UID}:{UID}")
        image = compose["services"]["init"]["image"]
        self.engine.docker("import", *changes, self.base / "image.tar", image)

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
        command = self._command(f"exec {service} --socket {socket}")
        process = self.stack.enter_context(subprocess.Popen(command, env=self.environment))
        self.stack.callback(self._kill_mounts, state)
        self.stack.callback(process.kill)
        self.sh(f"until test -S {socket}; do sleep 0.2; done")

    def _kill_mounts(self, state):
        for process, _ in ClusterDir(state).mounts():
            if pid := process.pid():
                self.sh(f"kill -9 {pid}")


@pytest.fixture
def host():
    if Engine.missing() or COMPOSE is None:
        pytest.skip("needs Docker and Compose, which tests/run.sh --slow installs")
    with ExitStack() as stack:
        host = DockerHost(stack)
        yield host
        host.sh("docker compose logs --tail 15")  # pytest shows them after a failure


def manual_steps():
    text = (REPO / "docs/docker.md").read_text()
    section = text.split("## Using the plugin with the Compose cluster")[1].split("\n## ")[0]
    return "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL))


def test_volumes_survive_restarts_of_the_cluster_and_of_the_engine(host):
    engine = host.engine

    def run(script, *options):
        return engine.run(*options, "-vphotos:/photos", "ours", "sh", "-ec", script).stdout

    host.sh("""
        export COMPOSE_FILE=deploy/docker/compose.yaml
        docker compose up -d
        docker compose run --rm cli sh -ec 'dfs cluster bootstrap --wait 300; dfs volume create old'
    """)
    host.sh(manual_steps())
    host.sh("dfs --cluster /etc/dfs/cluster.json ls old:/")
    host.start_plugin()
    engine.docker("volume", "create", "-d", "dfs", "-o", "size=10GiB", "photos")
    digest = run("head -c 3000000 /dev/urandom | tee /photos/a | sha256sum", "--rm")

    host.sh("docker compose restart")
    assert run("sha256sum < /photos/a", "--rm") == digest

    app = "trap 'echo stop >&3; exit' TERM; exec 3>> /photos/log; echo start >&3"
    run(
        f"{app}; sync /photos/log; echo ready; sleep infinity & wait",
        "-d",
        "--name=app",
        "--restart=always",
    )
    wait_until(lambda: "ready" in engine.docker("logs", "app").stdout, 120)
    host.sh("docker compose down; docker compose up -d")
    engine.docker("exec", "app", "sh", "-ec", "cp /photos/a /photos/b; sync /photos/b")

    engine.stop()
    engine.start()
    wait_until(
        lambda: engine.docker("logs", "app").stdout.count("ready") == 2, 120, engine.log.read_text
    )
    assert "Unable to locate plugin" not in engine.log.read_text()
    engine.docker("rm", "-f", "app")
    assert run("sha256sum < /photos/b", "--rm") == digest
    # The unsynced "stop" races with the end of the cluster. It must not block the engine.
    assert run("cat /photos/log", "--rm") in ("start\nstart\n", "start\nstop\nstart\n")
    engine.docker("volume", "rm", "photos")


def test_the_host_reaches_the_s3_gateway(host):
    host.sh("""
        export COMPOSE_FILE=deploy/docker/compose.yaml
        docker compose up -d
        docker compose run --rm cli sh -ec 'dfs cluster bootstrap --wait 300; dfs volume create default'
    """)
    section = (REPO / "docs/s3.md").read_text().split("### Compose")[1]
    host.sh(re.search(r"```sh\n(.*?)```", section, re.DOTALL)[1])
    host.sh("curl -sSf --noproxy '*' --retry 7 --retry-all-errors http://127.0.0.1:9000/-/healthz")
