"""The product reads what a user names only through `dfs.system.inputs`, which has limits."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
WITHOUT_SIZE = {"read", "readall", "readline", "readlines", "read_bytes", "read_text"}
ALWAYS = {"input", "json.load", "tomllib.load", "click.prompt", "subprocess.check_output"}
CANDIDATE = re.compile(r"\.read\w*\(|\binput\(|\.load\(|\.prompt\(|check_output\(|sys\.stdin")

# The number of unbounded reads in each module, by the reason why they need no limit.
FROM_THE_SYSTEM = {  # the kernel, the installation and Kubernetes
    "dfs/admin/machine.py": 2,
    "dfs/admin/mounting/installations.py": 1,
    "dfs/admin/mounting/upgrade_hook.py": 2,
    "dfs/admin/shutdown.py": 1,
    "dfs/block/device_queue.py": 1,
    "dfs/block/upper.py": 1,
    "dfs/csi/binds.py": 1,
    "dfs/daemon/resources.py": 1,
    "dfs/dashboard/login_pages.py": 1,
    "dfs/kubernetes/api.py": 3,
    "dfs/mounts/mount_users.py": 1,
    "dfs/mountservice/pod_weight.py": 1,
    "dfs/system/cgroup.py": 12,
    "dfs/system/git_commit.py": 1,
    "dfs/system/memory/oom.py": 3,
    "dfs/system/network/listen_options.py": 1,
    "dfs/system/progress.py": 4,
    "dfs/system/scheduling/cpu_load.py": 1,
    "dfs/system/vfs/kernel_locks.py": 1,
    "dfs/system/vfs/loop.py": 3,
    "dfs/wire/catalogue.py": 1,
    "fuse/cache/pages/written_pages.py": 1,
    "fuse/locking/descriptors.py": 1,
    "fuse/session_files.py": 1,
}
WRITTEN_BY_DFS = {  # its own state, logs, replies and backups
    "dfs/admin/local.py": 2,
    "dfs/admin/mounting/mounts.py": 1,
    "dfs/admin/mounting/unmount.py": 2,
    "dfs/client/backup/sinks.py": 1,
    "dfs/client/backup/stores.py": 1,  # after a check of the size
    "dfs/daemon/lifecycle.py": 1,
    "dfs/healthcheck.py": 2,
    "dfs/mounts/client_note.py": 2,
    "dfs/mounts/eviction_note.py": 1,
    "dfs/mounts/fence_note.py": 2,
    "dfs/mounts/saved/applier.py": 1,
    "dfs/mountservice/docker.py": 2,
    "dfs/mountservice/machine.py": 3,
    "dfs/mountservice/mount_list.py": 2,
    "dfs/mountservice/nesting.py": 1,
    "dfs/mountservice/targets/dead_mounts.py": 1,
    "dfs/mountservice/targets/files.py": 5,
    "dfs/rpc/known_addresses.py": 1,
    "fuse/conflicts.py": 1,
    "fuse/program.py": 1,
    "fuse/survive/supervisor.py": 1,
    "metadata/gc/refcounts.py": 1,
    "metadata/journal/survey.py": 1,
}
NOT_FILES = {  # buffers in memory, and other methods of these names
    "dfs/geo/policy.py": 1,
    "dfs/rpc/bulk_tls.py": 1,
    "dfs/rpc/lanes/streams.py": 1,
    "dfs/rpc/tls.py": 2,
    "dfs/system/scheduling/poller.py": 1,
}


def is_unbounded(node):
    if isinstance(node, ast.For | ast.comprehension):
        return ast.unparse(node.iter).startswith("sys.stdin")
    if not isinstance(node, ast.Call):
        return False
    called = ast.unparse(node.func)
    if getattr(node.func, "attr", "") not in WITHOUT_SIZE:
        return called in ALWAYS
    has_size = node.args and ast.unparse(node.args[0]) not in ("-1", "None")
    return not has_size and "'/proc" not in called


def unbounded_reads(source):
    """Count them. An awaited `read` asks the cluster, unless it is one of `trio`."""
    nodes = [*ast.walk(ast.parse(source))] if CANDIDATE.search(source) else []
    awaited = {node.value for node in nodes if isinstance(node, ast.Await)}
    found = filter(is_unbounded, nodes)
    return sum(node not in awaited or "trio." in ast.unparse(node) for node in found)


def reads_by_module():
    tops = ("dfs", "fuse", "metadata", "chunkserver")
    files = (file for top in tops for file in (ROOT / top).rglob("*.py"))
    product = (file for file in files if not file.is_relative_to(ROOT / "dfs/testing"))
    counts = {str(file.relative_to(ROOT)): unbounded_reads(file.read_text()) for file in product}
    return {name: count for name, count in counts.items() if count}


def test_no_module_has_a_new_unbounded_read():
    allowed = FROM_THE_SYSTEM | WRITTEN_BY_DFS | NOT_FILES
    assert reads_by_module() == allowed, "use dfs.system.inputs for everything that a user names"


def test_the_check_tells_bounded_reads_from_others():
    unbounded = ("f.read()", "f.read(-1)", "json.load(f)", "[x for x in sys.stdin]", "input()")
    assert all(map(unbounded_reads, (*unbounded, "await trio.Path(p).read_text()")))
    assert not any(map(unbounded_reads, ("f.read(9)", 'Path("/proc/locks").read_text()')))
