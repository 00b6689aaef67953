"""The support bundle: a tar file that describes a cluster and this machine.

`build_bundle` is the allow list: nothing is included that it does not name. No directory is copied.
"""

import io
import json
import os
import platform
import tarfile
import time
from dataclasses import asdict
from pathlib import Path
from urllib.parse import quote

import trio

from dfs.admin.membership.members import history, history_as_json, map_as_json
from dfs.block.stack import stack_of
from dfs.client.connect import Cluster
from dfs.diagnostics.connection_checks import TIMEOUT, daemons_of
from dfs.diagnostics.doctor import Examination
from dfs.diagnostics.local_files import LocalFiles
from dfs.diagnostics.redaction import Redactor, local_secrets
from dfs.env import Rpc
from dfs.errors import DfsError
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.system.git_commit import COMMIT
from dfs.system.vfs.mountinfo import KIND, mounts
from dfs.version import VERSION
from dfs.wire.methods import node_rpc

LOG_BYTES = 512 << 10  # from the end of each log
LOG_FILES = 32  # the most recently written ones
JOURNAL_LINES = 3000
JOURNAL_TIMEOUT = 30.0  # seconds
# The requests `node.TOPIC` that each daemon gets, and the names of their results.
UNITS = ("dfs-metadata@*", "dfs-chunkserver@*", "dfs-mount@*", "dfs-mounts.service")


class BundleWriter:
    """Adds redacted members to a tar file, and records what could not be collected."""

    def __init__(self, archive: tarfile.TarFile, redactor: Redactor) -> None:
        self._archive = archive
        self._redactor = redactor
        self.missing: dict[str, str] = {}  # member -> the cause

    def add(self, name: str, content: object) -> None:
        """Add a string as text, or any other value as JSON."""
        clean = self._redactor.value(content)
        text = clean if isinstance(clean, str) else json.dumps(clean, indent=1) + "\n"
        data = text.encode(errors="replace")
        member = tarfile.TarInfo(f"dfs-bundle/{name}")
        member.size, member.mtime = len(data), time.time_ns() // 10**9
        self._archive.addfile(member, io.BytesIO(data))


async def build_bundle(found: Examination, files: LocalFiles, *, compress: bool) -> bytes:
    """Return the tar file. Its member `missing.json` explains the parts that it lacks."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz" if compress else "w") as archive:
        bundle = BundleWriter(archive, Redactor(local_secrets(files)))
        bundle.add("machine.json", _machine())
        bundle.add("checks.json", found.as_json())
        if found.cluster is not None:
            bundle.add("cluster-map.json", map_as_json(found.cluster.get_map()))
        if found.cluster is None or found.report is None:
            bundle.missing["status.json"] = "there is no connection with operator access"
        else:
            bundle.add("status.json", found.report.status)
            bundle.add("volumes.json", [asdict(volume) for volume in found.report.volumes])
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_add_history, bundle, found.cluster)
                for topic in REQUESTS:
                    nursery.start_soon(_add_answers, bundle, found.cluster, topic)
        _add_logs(bundle, files.logs())
        await _add_journal(bundle)
        bundle.add("missing.json", bundle.missing)
    return buffer.getvalue()


def _machine() -> dict[str, object]:
    return {
        "time_ns": time.time_ns(),
        "host": platform.node(),
        "version": VERSION,
        "commit": COMMIT,
        "python": platform.python_version(),
        "system": platform.platform(),
        "cpus": os.cpu_count(),
        "load": os.getloadavg(),
        "mounts": [mount._asdict() for mount in mounts() if mount.kind == KIND or stack_of(mount)],
    }


async def _add_history(bundle: BundleWriter, cluster: Cluster) -> None:
    try:
        bundle.add("map-history.json", history_as_json(await history(cluster, cluster.get_map())))
    except DfsError as e:
        bundle.missing["map-history.json"] = str(e)


async def _read_workers(rpc: Rpc, address: str) -> dict[str, object]:
    reply, _ = await calls.call(rpc, address, node_rpc.WORKERS, (), timeout=TIMEOUT)
    return {"workers": reply.workers}


async def _read_metrics(rpc: Rpc, address: str) -> dict[str, object]:
    request = node_rpc.NodeMetricsRequest()
    reply, _ = await calls.call(rpc, address, node_rpc.METRICS, request, timeout=TIMEOUT)
    return {
        "run": reply.run,
        "uptime": reply.uptime,
        "cpu_seconds": reply.cpu_seconds,
        "metrics": reply.families,
    }


REQUESTS = {"workers": _read_workers, "metrics": _read_metrics}  # by the folder in the bundle


async def _add_answers(bundle: BundleWriter, cluster: Cluster, topic: str) -> None:
    """Add a member for each daemon with its answer to a request."""
    daemons = daemons_of(cluster.get_map())

    async def ask(name: str) -> dict[str, object]:
        node, role = daemons[name]
        return await REQUESTS[topic](cluster.rpc, node.address(role))

    for name, answer in (await all_answers(daemons, ask, enough=len(daemons))).items():
        member = f"{topic}/{quote(name, safe='')}.json"
        if isinstance(answer, DfsError):
            bundle.missing[member] = str(answer)
        else:
            bundle.add(member, answer)


def _add_logs(bundle: BundleWriter, paths: list[Path]) -> None:
    for rank, path in enumerate(sorted(paths, key=_last_written, reverse=True)):
        member = f"logs/{path.name}"
        if rank >= LOG_FILES:
            bundle.missing[member] = f"only the newest {LOG_FILES} logs are included"
            continue
        try:
            # A link may lead to a secret, and opening a pipe would block.
            descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            try:
                start = max(0, os.fstat(descriptor).st_size - LOG_BYTES - 1)
                bundle.add(member, _last_lines(os.pread(descriptor, LOG_BYTES + 1, start)))
            finally:
                os.close(descriptor)
        except OSError as e:
            bundle.missing[member] = str(e)


def _last_written(path: Path) -> float:
    try:
        return path.lstat().st_mtime
    except OSError:  # reading the log reports the error
        return 0.0


def _last_lines(data: bytes) -> str:
    """Keep only whole lines, because the redactor would not recognize half a secret."""
    if len(data) > LOG_BYTES:
        data = data[-LOG_BYTES:].partition(b"\n")[2]
    return data.decode(errors="replace")


async def _add_journal(bundle: BundleWriter) -> None:
    """Add the logs of the daemons and mounts that systemd runs."""
    member = "logs/journal.log"
    command = ["journalctl", "--no-pager", "--output=short-iso", f"--lines={JOURNAL_LINES}"]
    command += [f"--unit={unit}" for unit in UNITS]
    try:
        with trio.fail_after(JOURNAL_TIMEOUT):
            done = await trio.run_process(
                command, capture_stdout=True, capture_stderr=True, check=False
            )
    except (OSError, trio.TooSlowError) as e:
        bundle.missing[member] = str(e) or f"journalctl took more than {JOURNAL_TIMEOUT:g} s"
        return
    if done.stdout:
        bundle.add(member, _last_lines(done.stdout))
    if done.returncode or done.stderr:  # such as the hint that this user sees only some entries
        bundle.missing[member] = _last_lines(done.stderr)
