"""Container images made without a registry or a container engine, from cached layers."""

import fcntl
import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
import zipfile
from dataclasses import dataclass
from pathlib import Path

REPO = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("DFS_LAB_CACHE") or Path.home() / ".cache/dfs-lab")
PYTHON = "/usr/bin/python3"  # Debian's, as in the image
SITE_PACKAGES = "opt/dfs/lib/python3.11/site-packages"
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
OCI = "application/vnd.oci.image"


@dataclass(frozen=True)
class Image:
    """An OCI image.  Each layer is a tar file that is named after its SHA-256 digest."""

    name: str
    layers: list[str]
    config: dict

    @property
    def full_name(self):
        return self.name if "/" in self.name else f"docker.io/library/{self.name}"

    def write(self, file, known):
        """Write an OCI archive, without the layers whose digests are in `known`."""
        with tarfile.open(fileobj=file, mode="w|", bufsize=1 << 20) as tar:

            def add(value, name=None):
                data = json.dumps(value).encode()
                digest = hashlib.sha256(data).hexdigest()
                member = tarfile.TarInfo(name or f"blobs/sha256/{digest}")
                member.size = len(data)
                tar.addfile(member, io.BytesIO(data))
                return digest, len(data)

            def descriptor(kind, digest, size):
                return {"mediaType": f"{OCI}.{kind}", "digest": f"sha256:{digest}", "size": size}

            layers = []
            for layer in map(Path, self.layers):
                layers.append(descriptor("layer.v1.tar", layer.name, layer.stat().st_size))
                if layers[-1]["digest"] not in known:
                    tar.add(layer, f"blobs/sha256/{layer.name}")
            config = {
                "os": "linux",
                "architecture": _run("dpkg", "--print-architecture").decode().strip(),
                "config": self.config,
                "rootfs": {"type": "layers", "diff_ids": [each["digest"] for each in layers]},
            }
            config = descriptor("config.v1+json", *add(config))
            manifest = {"schemaVersion": 2, "config": config, "layers": layers}
            manifest = descriptor("manifest.v1+json", *add(manifest))
            manifest["annotations"] = {"io.containerd.image.name": self.full_name}
            add({"schemaVersion": 2, "manifests": [manifest]}, "index.json")
            add({"imageLayoutVersion": "1.0.0"}, "oci-layout")


def dfs(name, tree=REPO):
    """The equivalent of `tree`'s Dockerfile, with the dependencies that this checkout pins."""
    dockerfile = (tree / "deploy/docker/Dockerfile").read_text()
    last = dict(re.findall(r"^([A-Z]+) (.*)", dockerfile, re.MULTILINE))
    config = {
        "Env": last["ENV"].replace("$PATH", PATH).split(),
        "User": last["USER"],
        "WorkingDir": last["WORKDIR"],
        "Entrypoint": json.loads(last["ENTRYPOINT"]),
        "Cmd": json.loads(last["CMD"]),
        "Labels": {"name": name},  # gives two tags of the same source different image IDs
    }
    return Image(name, [_debian(), _dependencies(), _wheel(tree)], config)


def checkout(commit, directory):
    """Unpack a commit of this repository into a new directory, and return the directory."""
    directory.mkdir()
    _run("tar", "-xC", directory, input=_run("git", "-C", REPO, "archive", commit))
    return directory


def program(name, path):
    """An image that runs one statically linked program."""
    layer = _layer((path, os.stat(path).st_mtime), lambda root: shutil.copy(path, root))
    return Image(name, [layer], {"Entrypoint": [f"/{Path(path).name}"]})


def sidecars():
    """The CSI sidecars that are on PATH, under the image names that the manifests use."""
    text = "".join(file.read_text() for file in (REPO / "deploy/k8s").rglob("*.yaml"))
    names = sorted(set(re.findall(r"(registry\.k8s\.io/sig-storage/([\w-]+):v[\d.]+)", text)))
    return [program(name, path) for name, command in names if (path := shutil.which(command))]


def busybox(name, *command):
    def fill(root):
        (root / "bin").mkdir()
        shutil.copy(shutil.which("busybox"), root / "bin")
        _run("chroot", root, "/bin/busybox", "--install", "-s", "/bin")

    return Image(name, [_layer("busybox", fill)], {"Env": [f"PATH={PATH}"], "Cmd": command})


_POSTGRES_ENTRYPOINT = """
[ -e "$PGDATA/PG_VERSION" ] || initdb --data-checksums --auth=trust
exec postgres -c jit=off "$@"
"""


def postgres():
    """This machine's PostgreSQL, as a substitute for the image that the example manifest names."""
    home = Path("/usr/lib/postgresql/15")

    def fill(root):
        for directory in (home, Path("/usr/share/postgresql/15")):
            without_jit = shutil.ignore_patterns("bitcode", "llvmjit*")
            shutil.copytree(directory, root / directory.relative_to("/"), ignore=without_jit)
        linked = _run("ldd", *(home / "bin").iterdir()).decode()
        for library in map(Path, set(re.findall(r"=> (/\S+)", linked))):
            directory = root / library.parent.resolve().relative_to("/")
            directory.mkdir(parents=True, exist_ok=True)
            shutil.copy(library, directory)
        (root / "etc").mkdir()
        (root / "etc/passwd").write_text("postgres:x:999:999::/tmp:/bin/sh\n")

    config = {
        "Env": [f"PATH={home}/bin:{PATH}"],
        "Entrypoint": ["sh", "-ec", _POSTGRES_ENTRYPOINT, "sh"],
        "StopSignal": "SIGINT",
    }
    return Image("postgres:15", [_debian(), _layer("postgres", fill)], config)


def _debian():
    dockerfile = (REPO / "deploy/docker/Dockerfile").read_text()
    packages = re.search(r"--no-install-recommends (.*) \\", dockerfile)[1]
    packages += " libstdc++6 mount passwd tzdata"  # Debian's own image has these too

    def fill(root):
        slim = [f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("doc", "locale", "man")]
        options = ["--quiet", "--variant=essential", f"--include={packages}", *slim]
        _run("unshare", "--mount", "mmdebstrap", *options, "bookworm", root)
        _run("chroot", root, "useradd", "--uid=7400", "-m", "--home-dir=/var/lib/dfs", "dfs")
        for helper in ("mount.dfs", "umount.fuse.dfs"):
            (root / "sbin" / helper).symlink_to(f"/opt/dfs/bin/{helper}")

    return _layer(packages, fill)


def _dependencies():
    project = tomllib.loads((REPO / "pyproject.toml").read_text())["project"]
    extras = re.search(r'"\.\[(.*)\]"', (REPO / "deploy/docker/Dockerfile").read_text())[1]
    wanted = project["dependencies"]
    for extra in extras.split(","):
        wanted += project["optional-dependencies"][extra]
    lock = REPO / "requirements.lock"

    def fill(root):
        _run(PYTHON, "-m", "venv", "--without-pip", root / "opt/dfs")
        pip = [sys.executable, "-m", "pip", "--python", root / "opt/dfs/bin/python"]
        _run(*pip, "install", "-c", lock, *wanted)

    return _layer((wanted, lock.read_text()), fill)


def _wheel(tree):
    with tempfile.TemporaryDirectory() as directory:
        build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", directory]
        _run(*build, cwd=tree)
        wheel = next(Path(directory).iterdir()).read_bytes()

    def fill(root):
        site = root / SITE_PACKAGES
        zipfile.ZipFile(io.BytesIO(wheel)).extractall(site)
        for script in next(site.glob("*.data/scripts")).rename(root / "opt/dfs/bin").iterdir():
            script.write_text(script.read_text().replace("#!python", "#!/opt/dfs/bin/python", 1))
            script.chmod(0o755)
        _run(PYTHON, "-I", "-m", "compileall", "-q", site)

    return _layer(wheel, fill)


def _layer(inputs, fill):
    """The path of the layer made from `inputs`.  If it is not cached, `fill(root)` makes its files."""
    CACHE.mkdir(parents=True, exist_ok=True)
    link = CACHE / f"inputs-{hashlib.sha256(repr(inputs).encode()).hexdigest()}"
    with link.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not link.exists():
            with tempfile.TemporaryDirectory(dir=CACHE) as directory:
                os.chmod(directory, 0o755)  # apt downloads as another user
                root, archive = Path(directory, "root"), Path(directory, "layer.tar")
                root.mkdir()
                fill(root)
                _run("tar", "-cf", archive, "--numeric-owner", "-C", root, ".")
                with archive.open("rb") as file:
                    digest = hashlib.file_digest(file, "sha256").hexdigest()
                link.symlink_to(archive.rename(CACHE / digest))
    return str(link.resolve())


def _run(*command, **options):
    done = subprocess.run(command, capture_output=True, check=False, **options)
    assert done.returncode == 0, f"{command} failed:\n{done.stderr.decode(errors='replace')}"
    return done.stdout
