"""Builds the guest's disks.  pip runs in a chroot here, because it is slow under emulation."""

import contextlib
import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.guest import manual
from tests.manual.pages import ROOT
from tests.support.hosts import conda_python

CACHE = Path(os.environ.get("DFS_GUEST_CACHE") or Path.home() / ".cache/dfs-guest")
# What any server has.  The packages that dfs needs come from the manual.
SERVER = [
    *("linux-image-cloud-amd64", "tiny-initramfs", "kmod", "udev", "iproute2"),
    *("e2fsprogs", "xfsprogs"),
    *("systemd-sysv", "dbus", "libpam-systemd", "passwd", "procps", "curl", "openssl"),
]
USER = "carol"
PYTHON = f"python{conda_python.VERSION}"
RELEASE_0_6 = "0f38d05"  # the last release that runs on Debian's own Python
RELEASES_ON_DEBIAN_PYTHON = ("c120a5b", "289427f", "7cfa7bd", RELEASE_0_6)
NEW_CHECKOUT = "/usr/src/dfs"  # the work tree, on a machine that has an earlier release
TEST_CHECKOUT = "/opt/dfs"
TEST_PACKAGES = ["pytest", "hypothesis", "pyfuse3"]

# With PAMName, scripts run in a login session, which a shutdown treats like that of an operator.
AGENT_UNIT = """\
[Unit]
After=systemd-user-sessions.service systemd-logind.service
[Service]
ExecStart=/usr/local/bin/agent
User=root
PAMName=login
WorkingDirectory=~
IgnoreSIGPIPE=no
[Install]
WantedBy=multi-user.target
"""
ETC = {
    "hostname": "guest\n",
    "hosts": "127.0.0.1 localhost guest\n",
    "resolv.conf": "",
    "fstab": "/dev/nvme0n1 / ext4 defaults 0 0\n",
    "pip.conf": "[global]\nno-index = true\nfind-links = /wheels\n",
    "systemd/network/lan.netdev": "[NetDev]\nName=lan\nKind=dummy\n",
    "systemd/network/lan.network": "[Match]\nName=lan\n[Network]\nAddress=10.0.0.1/24\nLinkLocalAddressing=no\n",
    "systemd/system/agent.service": AGENT_UNIT,
}


def build_server(directory, commit=None):
    """A machine on which root has installed the work tree, or the release `commit`."""
    with _root(directory) as root:
        _check_out(root / "opt/dfs", commit)
        if commit in RELEASES_ON_DEBIAN_PYTHON:
            shutil.copytree(_wheels_of_releases(), root / "wheels", dirs_exist_ok=True)
        _chroot(root, manual.INSTALL.text(commit))
        if commit in RELEASES_ON_DEBIAN_PYTHON:
            _chroot(root, manual.INSTALL.text(RELEASE_0_6))  # The manual of 0.3 installs no extras.
        if commit:
            _check_out(Path(f"{root}{NEW_CHECKOUT}"))


def build_workstation(directory):
    """A machine on which USER, who has no sudo, has a checkout with the quickstart's `.venv`."""
    with _root(directory) as root:
        _chroot(root, f"useradd --create-home --shell /bin/bash {USER}")
        _check_out(root / "home" / USER / "dfs")
        _chroot(root, f"chown -R {USER}: ~{USER}")
        install = "cd dfs && . deploy/quickstart.sh help && install_dfs"
        precompile = ".venv/bin/python -m compileall -q dfs metadata chunkserver fuse"
        _chroot(root, f"runuser --login {USER} -c '{install} && {precompile}'")


def build_test_machine(directory):
    """A machine with the work tree in TEST_CHECKOUT, and a `.venv` there that runs `tests/mount`."""
    with _root(directory) as root:
        shutil.copytree(_test_wheels(), root / "wheels", dirs_exist_ok=True)
        _check_out(Path(f"{root}{TEST_CHECKOUT}"))
        _chroot(
            root,
            f"cd {TEST_CHECKOUT}; {PYTHON} -m venv .venv\n"
            f".venv/bin/pip install -q -c requirements.lock -e '.[s3,dashboard]' {' '.join(TEST_PACKAGES)}\n"
            ".venv/bin/python -m compileall -q dfs/*/ dfs/*.py tests/support\n"
            ".venv/bin/pytest -qq --collect-only tests/mount >/dev/null",  # compiles the tests
        )


@contextlib.contextmanager
def _root(directory):
    """Yield a Debian tree, and then turn it into a kernel, a root disk and three empty disks."""
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        root = Path(scratch, "root")
        _run("cp", "-a", _debian(), root)
        conda_python.install(root, PYTHON)
        shutil.copytree(_wheels(), root / "wheels")
        for program in Path(__file__).with_name("files").iterdir():
            shutil.copy(program, root / "usr/local/bin")
        for name, text in ETC.items():
            (root / "etc" / name).unlink(missing_ok=True)  # a link could lead out of the tree
            (root / "etc" / name).write_text(text)
        _chroot(root, "systemctl -q enable agent systemd-networkd")
        # Debian's periodic jobs would start whenever a test sets the clock.
        _chroot(root, "rm /etc/systemd/system/timers.target.wants/*")
        _chroot(root, "systemd-machine-id-setup")
        yield root
        shutil.copy(next(root.glob("boot/vmlinuz-*")), directory / "kernel")
        _run("truncate", "--size=8G", *(directory / f"disk{number}" for number in range(1, 5)))
        _run("mkfs.ext4", "-q", "-d", root, directory / "disk1")


def _debian():
    needed = [word for word in manual.PACKAGES.text().split()[2:] if not word.startswith("-")]
    options = ["--quiet", "--variant=apt", f"--include={','.join(SERVER + needed)}"]
    options += [f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("doc", "man", "locale")]
    return _cached("debian", ["unshare", "--mount", "mmdebstrap", *options, "bookworm"], "")


def _wheels():
    lock = ROOT / "requirements.lock"
    command = _download(".[s3,dashboard]", "-c", lock.name)
    return _cached("wheels", command, lock.read_text())


def _wheels_of_releases():
    release = f"dfs[s3,dashboard] @ git+{ROOT.as_uri()}@{RELEASE_0_6}"
    return _cached("release-wheels", _download(release, python="/usr/bin/python3"), "")


def _download(*arguments, python=sys.executable):
    tools = ["hatchling", "editables", "pip", "setuptools", "wheel"]
    pip = ["python", "-m", "pip", f"--python={python}"]
    return [*pip, "download", "-q", *arguments, *tools, "--only-binary=:all:", "--dest"]


def _test_wheels():
    """pyfuse3 is compiled here, so this machine needs the guest's version of Python and libfuse."""
    lock = ROOT / "requirements.lock"
    command = ["python", "-m", "pip", "wheel", "-q", "-c", lock.name, *TEST_PACKAGES, "--wheel-dir"]
    return _cached("test-wheels", command, lock.read_text())


def _cached(name, command, inputs):
    """The directory that `command` creates at its last argument, which this function appends."""
    path = CACHE / f"{name}-{hashlib.sha256(repr((command, inputs)).encode()).hexdigest()[:12]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with path.with_suffix(".lock").open("w") as lock:
        # The modules run side by side.  The first builds the directory, and the others wait for it.
        fcntl.flock(lock, fcntl.LOCK_EX)
        if path.exists():
            return path
        with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
            search = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
            _run(*command, Path(scratch, name), env=os.environ | {"PATH": search})
            Path(scratch, name).rename(path)
    return path


def _check_out(target, commit=None):
    if commit:
        archive = _run("git", "archive", commit)
    else:
        names = _run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard")
        archive = _run("tar", "-c", "--ignore-failed-read", "--null", "-T-", input=names)
    target.mkdir()
    _run("tar", "-x", "-C", target, input=archive)


def _chroot(root, script):
    isolated = ["unshare", "--net", "--pid", "--fork", "--mount-proc", f"--root={root}"]
    environment = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin", "HOME": "/root", "LANG": "C.UTF-8"}
    _run(*isolated, "bash", "-e", "-c", script, env=environment)


def _run(*command, **options):
    return subprocess.check_output(command, cwd=ROOT, umask=0o022, **options)
