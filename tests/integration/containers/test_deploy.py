"""The command lines of the Compose file and the Kubernetes manifests, run as they are written.

Everything a container would be given, from arguments to user and mounts, is read out of the files;
see `containers` for what differs from real ones.
"""

import base64
import os
import re
import shlex
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml

from dfs.cluster.map import ROLES
from dfs.daemon.datadir import read_map
from tests.support.hosts.containers import REPO, UID, Container, Machine, Volume
from tests.support.plugins.needs import require

pytestmark = [pytest.mark.realtime, pytest.mark.mount, pytest.mark.full]

DEPLOY = REPO / "deploy"
MANUAL = DEPLOY.parent / "docs" / "kubernetes.md"
TEXT = b"one copy is no copy\n" * 10_000


def host(address):
    return re.fullmatch(r"tcp://([^:/]+):\d+", address)[1]


def spec_hosts(path):
    nodes = yaml.safe_load(path.read_text())["nodes"]
    return [host(n[k]) for n in nodes for k in ("metadata_addr", "chunk_addr") if k in n]


# -------------------------------------------------------------------------------------- Compose


class Compose:
    """Makes containers of the services of compose.yaml."""

    def __init__(self, machine):
        self.machine = machine
        self.file = yaml.safe_load((DEPLOY / "docker/compose.yaml").read_text())

    def container(self, name, command=None):
        service = self.file["services"][name]
        # containers of this machine share one network: each listens on its own address of it
        command = command or [
            word.replace("$$", "$").replace("0.0.0.0:", f"{name}:") for word in service["command"]
        ]
        return Container(
            command,
            [self._volume(v) for v in service.get("volumes", [])],
            {
                variable: re.sub(r"\$\{\w+:-(.*)\}", r"\1", value)  # as if the host does not set it
                for variable, value in service.get("environment", {}).items()
            },
            uid=int(service.get("user", str(UID)).split(":")[0]),
            read_only=service.get("read_only", False),
            privileged="SYS_ADMIN" in service.get("cap_add", []) or not service.get("cap_drop"),
        )

    def _volume(self, volume):
        if isinstance(volume, dict):
            assert volume["bind"]["propagation"] == "rshared"
            return Volume(self.machine.shared, volume["target"], propagation="Bidirectional")
        source, target, *mode = volume.split(":")
        if source.startswith("."):
            path = DEPLOY / "docker" / source
        else:
            assert source in self.file["volumes"]
            path = self.machine.base / "volumes" / source
            path.mkdir(parents=True, exist_ok=True)
        return Volume(path, target, read_only=mode == ["ro"])

    def cli(self, *command, **kw):
        return self.machine.run(self.container("cli", list(command)), **kw)

    def start_daemons(self):
        """Start the daemons in no particular order; the bootstrap waits for them."""
        names = [name for name in self.file["services"] if re.match(r"node\d-", name)]
        assert len(names) == 6
        for name in names:
            self.machine.start(name, self.container(name))
        return names


def ask_as_stranger(machine, cluster_file):
    """The output of `dfs cluster status` for a client that has the addresses but no credential."""
    theirs = machine.base / "stranger"
    theirs.mkdir(exist_ok=True)
    shutil.copy(cluster_file, theirs / "cluster.json")
    command = ["dfs", "--cluster", "/theirs/cluster.json", "volume", "list"]
    return machine.run(Container(command, [Volume(theirs, "/theirs")], uid=0), check=False)


def start_gateways(compose, name):
    """Start a gateway as the service of Compose, and another one as the systemd unit."""
    machine = compose.machine
    (start,) = re.findall(r"ExecStart=(.*)", (DEPLOY / f"systemd/dfs-{name}.service").read_text())
    etc = Volume(machine.base / "volumes/cluster", "/etc/dfs", read_only=True)
    command = ["sh", "-c", "exec " + start.replace("/.venv", "")]
    machine.start(f"{name}-unit", Container(command, [etc], read_only=True))
    machine.start(name, compose.container(name))
    logs = [machine.logs / name, machine.logs / f"{name}-unit"]
    machine.until(lambda: all("gateway is at" in log.read_text() for log in logs), "gateways")


def check_kv_gateways(compose):
    """Write through the gateway of Compose, and read through that of the systemd unit."""
    start_gateways(compose, "kv")
    script = """
        dfs user add bob --keys bob/ --output /tmp/bob.dfs
        export $(dfs user key add bob)
        kv() { curl -sS --fail-with-body --user $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY "$@"; }
        curl -sSf http://kv:9100/healthz
        kv -X PUT -d 'through HTTP' http://kv:9010/v1/keys/bob/key
        kv http://127.0.0.1:9010/v1/keys/bob/key
    """
    assert compose.cli("sh", "-ec", script).stdout.endswith("through HTTP")
    assert compose.machine.stop("kv", "kv-unit") == {"kv": 0, "kv-unit": 0}


def check_s3_gateways(compose):
    """Write through the gateway of Compose, and read through that of the systemd unit."""
    start_gateways(compose, "s3")
    script = """
        dfs user add alice --grant photos:rw --output /tmp/alice.dfs
        export $(dfs user key add alice)
        s3() {
            curl -sS --fail-with-body --aws-sigv4 aws:amz:us-east-1:s3 -H x-amz-content-sha256:UNSIGNED-PAYLOAD \\
                --user $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY "$@"
        }
        curl -sSf http://s3:9100/healthz
        s3 -X PUT -d 'through S3' http://s3:9000/photos/object
        s3 http://127.0.0.1:9000/photos/object
    """
    assert compose.cli("sh", "-ec", script).stdout.endswith("through S3")
    assert compose.machine.stop("s3", "s3-unit") == {"s3": 0, "s3-unit": 0}


def test_the_compose_services_form_a_working_cluster(tmp_path):
    hosts = [*spec_hosts(DEPLOY / "docker/cluster.yaml"), "s3", "kv"]
    with Machine(tmp_path / "machine", hosts) as machine:
        compose = Compose(machine)
        first = machine.run(compose.container("init")).stdout
        assert "made cluster" in first
        again = machine.run(compose.container("init")).stdout
        assert "made" not in again
        assert again.count("is already formatted for node") == 6

        daemons = compose.start_daemons()
        assert "made the system volume" in machine.run(compose.container("bootstrap")).stdout
        again = machine.run(compose.container("bootstrap")).stdout
        assert "has its system volume" in again

        assert "photos" in compose.cli("dfs", "volume", "create", "photos").stdout
        status = machine.run(compose.container("cli")).stdout
        assert "photos" in status
        refused = ask_as_stranger(machine, machine.base / "volumes/cluster/cluster.json")
        assert "need a credential" in refused.stderr
        # Only containers that run as root can switch to another user.
        assert "denied" in compose.cli("cat", "/cluster/authority.pem", check=False).stderr
        # The container's root directory is read-only, so the command writes its output to pipes.
        sh = "head -c 3000000 /dev/urandom > /tmp/a && dfs put /tmp/a photos:/a && dfs get photos:/a - | cmp - /tmp/a"
        compose.cli("sh", "-ec", sh)
        check_s3_gateways(compose)
        check_kv_gateways(compose)

        # The mount container needs no start order either. The host and the pods see its mount.
        compose.cli("dfs", "volume", "create", "default")
        machine.start("mount", compose.container("mount"))
        shell = lambda script: see(machine, script)  # noqa: E731 - short, and used next to it only
        machine.until(lambda: shell("mountpoint -q /see/fs").returncode == 0, "mount")
        assert shell("echo hello > /see/fs/a").returncode == 0
        assert compose.cli("dfs", "cat", "default:/a").stdout == "hello\n"
        assert machine.stop("mount") == {"mount": 0}
        assert shell("mountpoint -q /see/fs").returncode != 0

        # a daemon that is killed comes back over its own data
        machine.stop("node1-metadata", sig=signal.SIGKILL)
        assert compose.cli("dfs", "cat", "default:/a").stdout == "hello\n"
        machine.start("node1-metadata", compose.container("node1-metadata"))
        log = machine.logs / "node1-metadata"
        machine.until(lambda: log.read_text().count("INFO dfs.daemon: serving") == 2, "recovery")
        assert set(machine.stop(*daemons).values()) == {0}


def test_compose_runs_on_data_without_credentials_and_can_add_them(tmp_path):
    with Machine(tmp_path / "machine", spec_hosts(DEPLOY / "docker/cluster.yaml")) as machine:
        compose = Compose(machine)
        volumes = machine.base / "volumes"
        old = "dfs cluster init --insecure --dir /cluster --spec /etc/dfs/cluster.yaml; chown -R 7400:7400 /cluster"
        machine.run(compose.container("init", ["sh", "-ec", old]))
        machine.run(compose.container("init"))
        daemons = compose.start_daemons()
        machine.run(compose.container("bootstrap"))
        compose.cli("dfs", "volume", "create", "photos")
        sh = "seq 9999 | dfs put - photos:/a; dfs get photos:/a - | grep -q 9999"
        compose.cli("sh", "-ec", sh)
        assert not list(volumes.rglob("*.pem"))

        bootstrap = compose.container("bootstrap", ["dfs", "cluster", "secure"])
        assert "pass the copy with --cluster" in machine.run(bootstrap, check=False).stderr
        compose.cli("dfs", "cluster", "secure", timeout=200)
        compose.cli("dfs", "cluster", "secure", "--finish", timeout=200)
        assert "9999" in compose.cli("dfs", "cat", "photos:/a").stdout
        refused = ask_as_stranger(machine, volumes / "cluster/cluster.json")
        assert "need a credential" in refused.stderr

        # After a second `up`, daemons keep their credentials, and one with a new disk is set up
        # alike.
        machine.stop("node3-chunkserver")
        shutil.rmtree(volumes / "node3/chunkserver")
        before = {file: file.stat().st_mtime_ns for file in volumes.rglob("credential.pem")}
        machine.run(compose.container("init"))
        assert {file: file.stat().st_mtime_ns for file in before} == before
        machine.start("node3-chunkserver", compose.container("node3-chunkserver"))
        works = ["dfs", "fsck", "--all-copies", "photos"]
        machine.until(lambda: compose.cli(*works, check=False).returncode == 0, "copies", 60)
        assert set(machine.stop(*daemons).values()) == {0}


def see(machine, script):
    """Run a script in a pod that has the shared directory at /see, as Kubernetes would give it."""
    pod = Container(
        ["sh", "-c", script],
        [Volume(machine.shared, "/see", propagation="HostToContainer")],
        uid=0,
    )
    return machine.run(pod, check=False)


# ----------------------------------------------------------------------------------- Kubernetes


class Kubernetes:
    """Makes containers of the pods that `kubectl apply -k` would make."""

    def __init__(self, machine, objects):
        self.machine = machine
        self.objects = {(d["kind"], d["metadata"]["name"]): d for d in objects}

    def template(self, kind, name):
        return self.objects[kind, name]["spec"]["template"]["spec"]

    def container(self, pod, template, container):
        context = {**template.get("securityContext", {}), **container.get("securityContext", {})}
        privileged = context.get("privileged", False)
        assert privileged or context["capabilities"] == {"drop": ["ALL"]}
        assert "command" not in container  # it would replace the image's tini
        # containers of this machine share one network: each listens on its own address of it
        own = f"{pod}.{pod.rpartition('-')[0]}.dfs.svc" if pod[-1].isdigit() else "127.0.0.1"
        known = {"$(POD_NAME)": pod, "$(MACHINE)": f"machine-{pod[-1]}", "$(ZONE)": ""}
        words = container["args"]
        for variable, value in {**known, "*:": f"{own}:"}.items():
            words = [word.replace(variable, value) for word in words]
        volumes = {v["name"]: v for v in template.get("volumes", [])}
        group = template.get("securityContext", {}).get("fsGroup")
        mounts = [self._mount(pod, m, volumes, group) for m in container["volumeMounts"]]
        return Container(
            words,
            [m for m in mounts if m is not None],
            uid=context.get("runAsUser", UID),
            read_only=context.get("readOnlyRootFilesystem", False),
            privileged=privileged,
        )

    def _mount(self, pod, mount, volumes, group):
        volume = volumes.get(mount["name"], {})
        if files := list(self._files(volume)):
            source = self.machine.base / "volumes" / f"{mount['name']}-{pod}"
            source.mkdir(parents=True, exist_ok=True)
            for name, content, mode in files:
                if (source / name).exists():
                    continue  # as the kubelet: a daemon that starts never reads half a file
                (source / name).write_bytes(content)
                os.chown(source / name, 0, group or 0)
                (source / name).chmod(mode | (0o440 if group else 0))  # as the kubelet does
        elif volume.get("hostPath", {}).get("type") == "CharDevice":
            return None  # our containers have all devices
        elif "hostPath" in volume:
            source = self.machine.shared
        else:
            source = self.machine.base / "volumes" / f"{mount['name']}-{pod}"
            if not source.exists():
                source.mkdir(parents=True)
                os.chown(source, 0, UID)  # what fsGroup asks for
                source.chmod(0o2775)
            if mount["mountPath"] == "/tmp":
                source.chmod(0o1777)
        return Volume(
            source,
            mount["mountPath"],
            read_only=mount.get("readOnly", False),
            propagation=mount.get("mountPropagation", ""),
        )

    def _files(self, volume):
        """The (name, content, mode) of each file that a volume gets from ConfigMaps and Secrets."""
        for source in volume.get("projected", {}).get("sources", [volume]):
            for field, kind in (("configMap", "ConfigMap"), ("secret", "Secret")):
                if (wanted := source.get(field)) is None:
                    continue
                found = self.objects[kind, wanted.get("name") or wanted["secretName"]]
                text = found.get("data", {}) if kind == "ConfigMap" else {}
                binary = found.get("binaryData" if kind == "ConfigMap" else "data", {})
                content = {name: value.encode() for name, value in text.items()}
                content |= {name: base64.b64decode(value) for name, value in binary.items()}
                items = wanted.get("items") or [{"key": name, "path": name} for name in content]
                for item in items:
                    mode = item.get("mode", wanted.get("defaultMode", 0o644))
                    yield item["path"], content[item["key"]], mode


def generate(tmp_path, *options):
    """The folder deploy/k8s after the first steps of docs/kubernetes-kustomize.md."""
    require("kubectl")
    copy = tmp_path / "k8s"
    shutil.copytree(DEPLOY / "k8s", copy, ignore=shutil.ignore_patterns("generated"))
    with Machine(tmp_path / "admin", []) as admin:
        init = "dfs cluster init --spec /k8s/base/cluster.yaml --dir /k8s/base/generated"
        command = [*shlex.split(init), *options]
        output = admin.run(Container(command, [Volume(copy, "/k8s")], uid=0)).stdout
    assert "6 nodes" in output
    return copy


def render(folder):
    """What `kubectl apply -k` sends to Kubernetes."""
    command = ["kubectl", "kustomize", str(folder)]
    return [*yaml.safe_load_all(subprocess.run(command, capture_output=True, check=True).stdout)]


def test_credentials_are_added_to_a_kubernetes_cluster(tmp_path):
    """The steps are those of docs/kubernetes-kustomize.md."""
    folder = generate(tmp_path, "--insecure")
    generated = folder / "base/generated"
    with Machine(tmp_path / "machine", spec_hosts(folder / "base/cluster.yaml")) as machine:
        k8s = Kubernetes(machine, render(folder / "base"))
        pods = [f"{role}-{i}" for role in ("metadata", "chunkserver") for i in range(3)]

        def start(pod):
            template = k8s.template("StatefulSet", pod.partition("-")[0])
            machine.run(k8s.container(pod, template, template["initContainers"][0]))
            machine.start(pod, k8s.container(pod, template, template["containers"][0]))

        def exec_(*words, **kw):  # kubectl exec metadata-0 -- WORDS
            template = k8s.template("StatefulSet", "metadata")
            inside = k8s.container("metadata-0", template, template["containers"][0])
            inside.command = list(words)
            return machine.run(inside, timeout=200, **kw)

        with ThreadPoolExecutor() as together:
            list(together.map(start, pods))
        dfs = ("dfs", "--cluster", "/etc/dfs/cluster.json")
        exec_(*dfs, "cluster", "bootstrap")
        exec_(*dfs, "volume", "create", "default")
        manual = MANUAL.with_stem("kubernetes-kustomize").read_text()
        steps = re.findall(r"kubectl -n dfs exec metadata-0 -- (.*secure.*|cat .*)", manual)
        assert len(steps) == 4
        exec_(*shlex.split(steps[0]))
        for step in steps[1:3]:
            command, _, name = step.partition(" > ")
            (generated / name).write_text(exec_(*shlex.split(command)).stdout)
        k8s = Kubernetes(machine, render(folder))
        for pod in pods:
            assert machine.stop(pod) == {pod: 0}
            start(pod)
            machine.until(
                lambda pod=pod: "serving" in (machine.logs / pod).read_text().rpartition("stop")[2],
                pod,
            )
        exec_(*shlex.split(steps[3]))
        exec_("sh", "-c", f"seq 9999 | {' '.join(dfs)} put - default:/a")
        refused = ask_as_stranger(machine, machine.base / "volumes/cluster-metadata-0/cluster.json")
        assert "need a credential" in refused.stderr


@pytest.fixture
def objects(tmp_path):
    """The Kubernetes objects of a new cluster."""
    return render(generate(tmp_path))


def test_the_kubernetes_manifests_form_a_working_cluster(tmp_path, objects):
    names = spec_hosts(DEPLOY / "k8s/base/cluster.yaml")
    names += [f"{role}-3.{role}.dfs.svc" for role in ("metadata", "chunkserver")]
    with Machine(tmp_path / "machine", names) as machine:
        k8s = Kubernetes(machine, objects)
        roles = {role: k8s.template("StatefulSet", role) for role in ("metadata", "chunkserver")}
        pods = [(f"{role}-{i}", template) for role, template in roles.items() for i in range(3)]

        def start(pod, template):
            for init in template["initContainers"]:
                machine.run(k8s.container(pod, template, init))
            (container,) = template["containers"]
            machine.start(pod, k8s.container(pod, template, container))

        # A pod refuses another pod's disk, and leaves its own disk unchanged.
        format_ = roles["metadata"]["initContainers"][0]
        mine = k8s.container("metadata-0", roles["metadata"], format_)
        machine.run(mine)
        assert "is already formatted for metadata-0" in machine.run(mine).stdout
        theirs = k8s.container("metadata-1", roles["metadata"], format_)
        theirs.volumes = mine.volumes
        refused = machine.run(theirs, check=False)
        assert refused.returncode == 1
        assert "belongs to node 1" in refused.stderr
        wrong = k8s.container("metadata-0", roles["metadata"], format_)
        wrong.command = [w.replace("metadata-0", "chunkserver-0") for w in wrong.command]
        assert "has no metadata role" in machine.run(wrong, check=False).stderr

        with ThreadPoolExecutor() as together:
            list(together.map(start, *zip(*pods, strict=True)))
        job = k8s.template("Job", "bootstrap")
        bootstrap = k8s.container("bootstrap", job, job["containers"][0])
        assert "made the system volume" in machine.run(bootstrap).stdout
        assert "has its system volume" in machine.run(bootstrap).stdout

        def exec_(*words, **kw):  # kubectl exec metadata-0 -- WORDS
            (container,) = roles["metadata"]["containers"]
            inside = k8s.container("metadata-0", roles["metadata"], container)
            inside.command = ["dfs", "--cluster", "/etc/dfs/cluster.json", *words]
            return machine.run(inside, **kw)

        # more replicas: each new pod joins by itself, and gets its share once it was up for a while
        exec_("cluster", "set", "--out-after", "60s")  # 4 s, and not a minute
        more = [(f"{role}-3", template) for role, template in roles.items()]
        with ThreadPoolExecutor() as together:
            list(together.map(start, *zip(*more, strict=True)))

        exec_("volume", "create", "default")
        (machine.base / "volumes/tmp-metadata-0/in").write_bytes(TEXT)
        exec_("put", "/tmp/in", "default:/file")
        exec_("get", "default:/file", "/tmp/out")
        assert (machine.base / "volumes/tmp-metadata-0/out").read_bytes() == TEXT
        assert "chunkserver-2" in exec_("cluster", "status").stdout
        refused = ask_as_stranger(machine, machine.base / "volumes/cluster-metadata-0/cluster.json")
        assert "need a credential" in refused.stderr

        daemon_set = k8s.template("DaemonSet", "mount-default")
        mount = k8s.container("mount-default", daemon_set, daemon_set["containers"][0])
        probe = daemon_set["containers"][0]["readinessProbe"]["exec"]["command"]
        ready = shlex.join(probe).replace("/dfs/", "/see/")
        machine.start("mount", mount)
        machine.until(lambda: see(machine, ready).returncode == 0, "mount")
        consumer = Container(
            ["sh", "-c", "while true; do wc -c < /data/fs/file; sleep 0.1; done"],
            [Volume(machine.shared, "/data", propagation="HostToContainer")],
            uid=1000,
        )
        machine.start("consumer", consumer)
        output = machine.logs / "consumer"
        machine.until(lambda: str(len(TEXT)) in output.read_text(), "a pod sees the file")

        # the mount is killed and its container started again: the pod goes on
        machine.stop("mount", sig=signal.SIGKILL)
        machine.until(lambda: "not connected" in output.read_text(), "a pod sees the mount die")
        machine.start("mount", mount)
        machine.until(
            lambda: output.read_text().endswith(f"{len(TEXT)}\n"), "a pod sees the file again"
        )
        scrape = see(machine, "curl -sSf --noproxy '*' 127.0.0.1:9100/metrics")
        assert "dfs_mount_sessions_total 1" in scrape.stdout, scrape.stderr
        machine.stop("consumer", sig=signal.SIGKILL)
        assert machine.stop("mount") == {"mount": 0}
        # Not even root can write to the directory while nothing is mounted on it.
        bare = Container(["touch", "/data/fs/x"], consumer.volumes, uid=0)
        assert "not permitted" in machine.run(bare, check=False).stderr

        def shares():
            found = read_map(machine.base / "volumes/data-metadata-0/metadata/map")
            new = [node for node in found.nodes if node.name.endswith("-3")]
            assert [node.zone for node in new] == ["machine-3"] * 2
            return found.transition is None and not any(map(found.out, ROLES))

        machine.until(shares, "the new pods have their share")
        exec_("cluster", "set", "--out-after", "15m")

        # pods are replaced: formatting again is harmless; a chunkserver may come back with a new disk
        for pod, template in pods[2:4]:
            assert machine.stop(pod) == {pod: 0}
            if pod == "chunkserver-0":
                shutil.rmtree(machine.base / "volumes/data-chunkserver-0")
            start(pod, template)

        # A metadata daemon must not return with a new disk, because it would have forgotten its
        # promises.
        lost = k8s.container("metadata-2", roles["metadata"], format_)
        lost.command = [word.replace("/data/", "/tmp/") for word in lost.command]
        assert "is empty, but metadata-" in machine.run(lost, check=False).stderr

        def refilled():
            return exec_("fsck", "--all-copies", "default", check=False).returncode == 0

        machine.until(refilled, "the new disk gets its chunks")

        # Scaling down: the departing pod hands over its data before it exits.
        manual = MANUAL.read_text()
        remove, plan, apply = re.findall(
            r"exec metadata-0 -- dfs (cluster (?:node remove|plan|apply) ?.*)", manual
        )
        exec_(*remove.split())
        epoch = re.search(r"--epoch \d+", exec_(*plan.split()).stdout)[0]
        exec_(*re.sub(r"--epoch \d+", epoch, apply).split(), timeout=300)
        assert machine.wait("chunkserver-3") == {"chunkserver-3": 1}
        exec_("get", "default:/file", "/tmp/again")
        assert (machine.base / "volumes/tmp-metadata-0/again").read_bytes() == TEXT
        assert set(machine.stop(*machine.processes).values()) == {0}


# --------------------------------------------------------------------------------------- systemd


def unit(name, instance):
    """(ExecStart as words, User or root) of an instance of a unit."""
    lines = (DEPLOY / f"systemd/{name}@.service").read_text().splitlines()
    service = dict(line.split("=", 1) for line in lines if "=" in line and line[0] != "#")
    assert service["EnvironmentFile"] == "-/etc/dfs/dfs.env"
    command = service["ExecStart"].replace("%i", instance).replace("/opt/dfs/.venv/", "/opt/dfs/")
    environment = {
        "$DFS_DAEMON_OPTIONS": "--insecure-listen-any",
        "$DFS_METADATA_OPTIONS": "--metrics 9101",
        "$DFS_CHUNKSERVER_OPTIONS": "",
    }
    for variable, value in environment.items():
        command = command.replace(variable, value)
    assert "$" not in command
    return command.split(), service["User"]


def test_the_commands_of_the_systemd_units_start_the_daemons(tmp_path):
    nodes = [
        {"name": f"node{i}", "metadata_addr": f"m{i}:7401", "chunk_addr": f"m{i}:7402"}
        for i in (1, 2, 3)
    ]
    with Machine(tmp_path / "machine", ["m1", "m2", "m3"]) as machine:
        etc, var = machine.base / "etc", machine.base / "var"
        for directory in (etc, var):
            directory.mkdir()
        (etc / "cluster.yaml").write_text(yaml.safe_dump({"nodes": nodes}))
        volumes = [Volume(etc, "/etc/dfs"), Volume(var, "/var/lib/dfs")]
        init = "dfs cluster init --insecure --spec /etc/dfs/cluster.yaml --dir /var/lib/dfs/new"
        share = "install -m 644 /var/lib/dfs/new/map /var/lib/dfs/new/cluster.json /etc/dfs"
        machine.run(Container(["sh", "-ec", f"{init}; {share}"], volumes, uid=0))
        os.chown(var, UID, UID)
        format_ = (
            "dfs node format --cluster-map /etc/dfs/map --name node1 --data /var/lib/dfs/node1"
        )
        machine.run(Container(format_.split(), volumes))
        for program in ("metadata", "chunkserver"):
            words, user = unit(f"dfs-{program}", "node1")
            assert user == "dfs"
            machine.start(program, Container(words, volumes))
            log = machine.logs / program
            machine.until(lambda log=log: "serving tcp://192.0.2." in log.read_text(), program)
        assert set(machine.stop("metadata", "chunkserver").values()) == {0}
