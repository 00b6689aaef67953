"""GlusterFS from Debian's packages, with its default options."""

from concurrent.futures import ThreadPoolExecutor
from itertools import chain

from deployed.system import START_TIMEOUT, DeployedSystem, mount_in_background
from systems import shell

from tests.support.waiting import wait_until


class GlusterFs(DeployedSystem):
    programs = ("glusterd", "gluster", "glusterfs")
    packages = "glusterfs-server glusterfs-client"

    def describe(self):
        return f"{shell('glusterfs --version').split()[1]}, replica 3"

    def start(self, stack):
        first, *others = self.servers
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._start_glusterd, self.servers))
        for machine in others:
            self._ask(first, "peer", "probe", machine.address)
        wait_until(self._is_one_pool, START_TIMEOUT, "the GlusterFS servers form a pool")
        bricks = [f"{machine.address}:{machine.disk.path}/brick" for machine in self.servers]
        self._ask(first, "volume", "create", "bench", "replica", "3", *bricks)
        if self.encrypts:
            self._require_tls(first)
        self._ask(first, "volume", "start", "bench")

    def _require_tls(self, machine):
        """Use mutual TLS between the clients and the bricks.  glusterd carries no file data."""
        key = self.base / "tls.key"
        cert = self.base / "tls.pem"
        shell(f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=a -keyout {key} -out {cert}")
        options = {
            "ssl.private-key": key,
            "ssl.own-cert": cert,
            "ssl.ca-list": cert,
            "client.ssl": "on",
            "server.ssl": "on",
        }
        self._ask(machine, "volume", "set", "bench", *chain.from_iterable(options.items()))

    def _files(self, machine):
        return self.base / f"{machine.name}-glusterd"

    def _start_glusterd(self, machine):
        files = self._files(machine)
        (files / "log").mkdir(parents=True)
        # The machines share their files, so each glusterd needs its own paths.
        paths = {
            "working-directory": machine.disk.path / "state",
            "run-directory": files / "run",
            "glusterd-sockfile": files / "socket",
            "cluster-test-mode": files / "log",  # It only names the directory for the logs.
        }
        options = [f"--xlator-option=management.{name}={path}" for name, path in paths.items()]
        self.serve(machine, "glusterd", "--no-daemon", "--log-file=-", *options)
        wait_until(
            lambda: not self._ask(machine, "volume", "list", check=False).returncode,
            START_TIMEOUT,
            f"glusterd answers on {machine.name}",
        )

    def _ask(self, machine, *command, check=True):
        files = self._files(machine)
        options = "--mode=script", f"--glusterd-sock={files}/socket", f"--log-file={files}/log/cli"
        return machine.run("gluster", *options, *command, check=check, timeout=60)

    def _is_one_pool(self):
        peers = (self._ask(machine, "peer", "status").stdout for machine in self.servers)
        return all(text.count("Peer in Cluster (Connected)") == 2 for text in peers)

    def mount_command(self, machine, where, volume, claim):
        command = (
            "glusterfs --no-daemon --process-name fuse --log-file=-"
            f" --volfile-server={self.servers[0].address} --volfile-id=bench {where}"
        )
        return mount_in_background(machine, command, where)


class SecureGlusterFs(GlusterFs):
    programs = (*GlusterFs.programs, "openssl")
    packages = f"{GlusterFs.packages} openssl"
    encrypts = True
