"""Container images made without a registry. Docker builds the image of dfs from its Dockerfile."""

import ast
import contextlib
import fcntl
import hashlib
import io
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import tarfile
import tempfile
from dataclasses import dataclass
from pathlib import Path

from support.hosts import conda_python
from support.hosts.dockerengine import Engine

REPO = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("DFS_LAB_CACHE") or Path.home() / ".cache/dfs-lab")
PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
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
    """The image that `tree`'s Dockerfile builds."""
    with _built(name, tree) as engine:
        (image,) = json.loads(engine.docker("image", "inspect", name).stdout)
        layers = [CACHE / digest.removeprefix("sha256:") for digest in image["RootFS"]["Layers"]]
        if not all(layer.exists() for layer in layers):
            with tempfile.TemporaryDirectory(dir=CACHE) as directory:
                engine.docker("save", "-o", f"{directory}/image.tar", name, timeout=None)
                _run("tar", "-xf", "image.tar", cwd=directory)
                (manifest,) = json.loads(Path(directory, "manifest.json").read_text())
                for saved, layer in zip(manifest["Layers"], layers, strict=True):
                    if not layer.exists():
                        layer.hardlink_to(Path(directory, saved).resolve())
    # The label gives two tags of the same source different image IDs.
    return Image(name, list(map(str, layers)), image["Config"] | {"Labels": {"name": name}})


def save_dfs(name, file):
    """Build the image of this checkout, and write an archive for `docker load`."""
    with _built(name, REPO) as engine:
        engine.docker("save", "-o", file, name, timeout=None)


@contextlib.contextmanager
def _built(name, tree):
    """An engine that has built the image. Its directory keeps the build cache between runs."""
    assert not Engine.missing(), f"building the image needs {Engine.missing()}"
    needs_python = "ARG BASE=python:" in (tree / "deploy/docker/Dockerfile").read_text()
    debian = Path(_debian_with_python() if needs_python else _debian())
    base = f"local-debian:{debian.name[:12]}"
    with _locked(CACHE / "docker.lock"), contextlib.closing(Engine(CACHE / "docker")) as engine:
        engine.base.mkdir(exist_ok=True)
        engine.start()
        if not engine.docker("images", "-q", base).stdout:
            engine.docker("import", f"--change=ENV PATH={PATH}", debian, base, timeout=None)
        options = ["--network=host", f"--build-arg=BASE={base}", f"--tag={name}"]
        engine.docker("build", *options, "-fdeploy/docker/Dockerfile", ".", cwd=tree, timeout=None)
        yield engine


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
if [ ! -e "$PGDATA/PG_VERSION" ]; then
    initdb --data-checksums --auth=trust
    echo "host all all all trust" >>"$PGDATA/pg_hba.conf"
    sync "$PGDATA/pg_hba.conf"  # As on a disk, an early power cut would lose the line.
fi
exec postgres -c jit=off -c listen_addresses='*' "$@"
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
    """A substitute for debian:bookworm-slim that gets packages from where this machine gets them."""
    apt = Path("/etc/apt")
    patterns = ("sources.list", "sources.list.d/*.list", "sources.list.d/*.sources")
    sources = sorted(file for pattern in patterns for file in apt.glob(pattern))
    settings = _run("apt-config", "dump").decode()
    settings = re.findall(r"^Acquire::(?:https?::|Check-).*", settings, re.MULTILINE)
    trusted = "/etc/host-certificates.pem"
    files = {
        trusted: Path(ssl.get_default_verify_paths().cafile).read_text(),
        "/etc/apt/apt.conf.d/99trust": f'Acquire::https::CaInfo "{trusted}";\n',
        "/etc/pip.conf": f"[global]\ncert = {trusted}\n{_pip_settings()}",
    }

    def fill(root):
        slim = [f"path-exclude=/usr/share/{name}/*" for name in ("doc", "locale", "man")]
        options = [f"--dpkgopt={option}" for option in (*slim, "force-unsafe-io")]
        options += [f"--aptopt={setting}" for setting in (*settings, 'Acquire::Languages "none";')]
        options += ["--quiet", "--variant=minbase"]
        _run("unshare", "--mount", "mmdebstrap", *options, "bookworm", root, *sources)
        for path, text in files.items():
            Path(f"{root}{path}").write_text(text)

    return _layer(([file.read_text() for file in sources], settings, files), fill)


def _debian_with_python():
    """A substitute for the slim Python image, which is the base since release 0.7."""
    debian = _debian()

    def fill(root):
        _run("tar", "-xf", debian, "--numeric-owner", "-C", root)
        conda_python.install(root, "python3")

    return _layer((debian, conda_python.VERSION), fill)


def _pip_settings():
    """The network settings of this machine's pip, without indexes in local directories."""
    listed = _run(sys.executable, "-m", "pip", "config", "list").decode()
    names = "index-url|extra-index-url|proxy|trusted-host|timeout|default-timeout"
    settings = {}
    for section in ("global", "install", ":env:"):  # in rising precedence
        for name, value in re.findall(rf"^{section}\.({names})=(.*)", listed, re.MULTILINE):
            words = ast.literal_eval(value).split()
            settings[name] = " ".join(w for w in words if not w.startswith(("file:", "/")))
    return "".join(f"{name} = {value}\n" for name, value in settings.items() if value)


@contextlib.contextmanager
def _locked(path):
    with path.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _layer(inputs, fill):
    """The path of the layer made from `inputs`.  If it is not cached, `fill(root)` makes its files."""
    CACHE.mkdir(parents=True, exist_ok=True)
    link = CACHE / f"inputs-{hashlib.sha256(repr(inputs).encode()).hexdigest()}"
    with _locked(link.with_suffix(".lock")):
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
