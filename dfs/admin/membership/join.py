"""`dfs node join`: sets up and starts a node that is already in the cluster map.

The map determines the node's roles and addresses. The node runs under systemd
(`dfs.admin.machine`), or as processes of a cluster directory.

An *invitation* can be exchanged once for the node's credentials. These are passed on as `papers` or
`issued`, which are None for a join without an invitation. A `directory` of None selects systemd,
and `allow` is the option --insecure-listen-any.
"""

import logging
import re
import sys
import tempfile
from functools import partial
from pathlib import Path

import trio

from dfs.admin import machine
from dfs.admin.access.invitations import Invitation, accept
from dfs.admin.access.node_credentials import NodeCredentials, read, store, subject_of
from dfs.admin.local import ClusterDir, format_node
from dfs.admin.nodes import bootstrap, endpoint, has_journal, served_before, wait_for_ping
from dfs.admin.processes import LOCK_TIMEOUT, start
from dfs.auth.credentials import FILE, NODE, Credential
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.connect import CLUSTER_ID_SIZE, ClusterRef, connect
from dfs.client.membership import Membership
from dfs.cluster.address import is_local
from dfs.cluster.changes.edits import Remove, Replace
from dfs.cluster.map import METADATA, ROLES, ClusterMap, ClusterNode
from dfs.daemon.datadir import AMNESIA, DIRECTORIES, MARKER, PROGRAMS
from dfs.disk.sharedfile import replace_file
from dfs.errors import ConfigError, DfsError
from dfs.mounts.local_daemons import daemons_of
from dfs.mounts.local_waits import until_deadline
from dfs.system import inputs
from dfs.system.configfile import DAEMON, find
from dfs.system.durable import errors_named
from dfs.system.progress import SoftTimeout
from dfs.system.usertext import read_text
from dfs.system.vfs import pathcheck

log = logging.getLogger(__name__)

OPTIONS = "dfs.env"
START_TIMEOUT = SoftTimeout(30.0)  # seconds
ALLOW = "--insecure-listen-any"
# NAME=VALUE in an environment file of systemd. Quotes or a backslash continue it on the next line.
_ASSIGNMENT = re.compile(r"""^[ \t]*(\w+)[ \t]*=((?:"[^"]*"|'[^']*')?(?:\\\n|.)*)""", re.MULTILINE)


def reference(cluster_id: str, seeds: tuple[str, ...], directory: Path | None) -> ClusterRef:
    """Return the cluster that the arguments name, or else the local one. Raises `ConfigError`."""
    file = (directory or machine.ETC) / "cluster.json"
    if not cluster_id and not seeds and pathcheck.exists(file):
        return ClusterRef.load(file)
    try:
        given = bytes.fromhex(cluster_id)
    except ValueError:
        given = b""
    if len(given) != CLUSTER_ID_SIZE or not seeds:
        raise ConfigError(
            f"there is no {file}, so the cluster is unknown: give --cluster-id (32 hex digits) "
            "and the ADDRESS of a metadata node, as `dfs cluster apply` prints them"
        )
    addresses = tuple(seed if "://" in seed else f"tcp://{seed}" for seed in seeds)
    return ClusterRef(addresses, given)


async def join(
    name: str, words: tuple[str, ...], *, cluster_id: str, directory: Path | None, allow: bool
) -> None:
    """Join with an invitation, or at the addresses of metadata nodes; raises `DfsError`."""
    invitation = _read_invitation(words)
    credentials: NodeCredentials | None = None
    _check_machine(directory)  # before an invitation is used up
    if invitation is not None and directory is None:
        await machine.prepare()
    with tempfile.TemporaryDirectory(prefix="dfs-") as private:
        if invitation is None:
            ref = reference(cluster_id, words, directory)
        else:
            data = (directory or machine.DATA) / name
            credentials = read(data) or await accept(invitation)
            file = Path(private, FILE)
            with errors_named(file):
                await trio.Path(file).write_bytes(credentials.credential)
            seeds = (invitation.address,)
            ref = ClusterRef(seeds, invitation.cluster_id, credential=Credential(file))
        if directory is not None:
            await join_directory(name, ref, directory, credentials)
        else:
            await join_machine(name, ref, allow=allow, papers=credentials)


def _read_invitation(words: tuple[str, ...]) -> Invitation | None:
    """Parse an invitation, even if it was pasted twice or wrapped. Return None for addresses."""
    first = words[0].removeprefix("tcp://") if words else ""
    return (
        Invitation.read("".join(dict.fromkeys(" ".join(words).split()))) if "/" in first else None
    )


def _check_machine(directory: Path | None) -> None:
    """Raise `ConfigError` unless this machine can create and start a node."""
    if directory is None:
        machine.check()
    else:
        machine.check_writable(directory.absolute())


async def join_directory(
    name: str, ref: ClusterRef, directory: Path, papers: NodeCredentials | None = None
) -> None:
    """Make and start the node in a cluster directory, which is made if need be."""
    local = ClusterDir(directory)
    newest, node = await _find(name, ref, local.path / name, papers)
    if papers is None and not all(map(is_local, _addresses(node))):
        raise ConfigError(
            f"{name} must listen at {' and '.join(_addresses(node))}, which --dir supports only "
            "with an invitation: leave out --dir to run it under systemd, or use `dfs node "
            "format` with another service manager"
        )
    local.become_owner(newest)
    _write_files(local, newest)
    await _replace_banned_credential(local, ref, newest, papers)
    format_node(local.path / name, newest, node)
    if papers is not None:
        _install_credentials(local, local.path / name, papers)
    with local.locked(LOCK_TIMEOUT):
        await start(local.path, (name,), LOCK_TIMEOUT)


async def join_machine(
    name: str, ref: ClusterRef, *, allow: bool, papers: NodeCredentials | None = None
) -> None:
    """Make the node in /var/lib/dfs and have systemd run it, now and after every start."""
    newest, node = await _find(name, ref, machine.DATA / name, papers)
    if papers is None:
        _allow_address(node, allow=allow)
    await machine.prepare()
    _write_files(ClusterDir(machine.ETC), newest)
    await _replace_banned_credential(ClusterDir(machine.ETC), ref, newest, papers)
    await serve_here(newest, node, papers)
    if papers is not None:
        await complete_cluster(newest)


async def serve_here(newest: ClusterMap, node: ClusterNode, papers: NodeCredentials | None) -> None:
    """Make a node's data directories and have systemd run it; returns once it answers.

    The cluster's files are in /etc/dfs already.  Raises `DfsError`.
    """
    local = ClusterDir(machine.ETC)
    data = machine.DATA / node.name
    public = [local.path / "map"]
    if local.embedded_credential(newest):
        log.warning(
            f"{local.file} contains a credential, so it keeps its mode, and commands here keep "
            "using that credential. To use the node's, replace the file with another node's "
            "cluster.json, with mode 0644"
        )
    else:
        public.append(local.file)
    for file in public:
        file.chmod(file.stat().st_mode | 0o444)  # whatever the umask: the daemons read it
    machine.chown_node_directory(node.name)
    files = ["--cluster-map", str(local.path / "map"), "--data", str(data)]
    as_user = ["runuser", "-u", machine.USER, "--", sys.executable, "-P", "-m", "dfs.cli.main"]
    await machine.call(*as_user, "node", "format", "--new", "--name", node.name, *files)
    if papers is not None:
        _install_credentials(local, data, papers)
    roles = [role for role in ROLES if node.address(role)]
    units = [f"dfs-{PROGRAMS[role]}@{node.name}" for role in roles]
    try:
        await machine.call("systemctl", "enable", "--now", *units)
    except DfsError as e:
        unit_flags = " ".join(f"-u {unit}" for unit in units)
        raise DfsError(f"{e}: see `journalctl {unit_flags}` for the cause") from e
    async with endpoint(newest, local) as rpc:
        for unit, role in zip(units, roles, strict=True):
            try:
                await until_deadline(partial(wait_for_ping, rpc, node, role), START_TIMEOUT, _pids)
            except DfsError as e:
                raise DfsError(
                    f"{unit} does not answer ({e}): see `journalctl -u {unit}` for the cause"
                ) from e
    log.info(f"up: {node.name} ({', '.join(units)})")


def _pids() -> list[int]:
    """Return the daemons that systemd runs on this machine."""
    return daemons_of(ClusterDir(machine.ETC).file)


async def complete_cluster(newest: ClusterMap) -> None:
    """Create a new cluster's system volume if all its replicas run, or log the missing nodes."""
    async with endpoint(newest, ClusterDir(machine.ETC)) as rpc:
        replicas = newest.volume_replicas(SYSTEM_VOLUME)
        answers = {}
        for number in replicas:
            try:
                answers[number] = await has_journal(
                    rpc, newest.address(METADATA, number), SYSTEM_VOLUME
                )
            except DfsError:
                continue
        if any(answers.values()):
            return
        if len(answers) == len(replicas):
            await until_deadline(partial(bootstrap, rpc, newest), START_TIMEOUT, _pids)
            log.info("the cluster is complete: create a file system with `dfs volume create NAME`")
        else:
            missing = ", ".join(newest.node(n).name for n in replicas if n not in answers)
            log.info(f"the cluster can be used once {missing} has joined")


async def _find(
    name: str, ref: ClusterRef, data: Path, issued: NodeCredentials | None
) -> tuple[ClusterMap, ClusterNode]:
    """Return the newest map and the node. Raises `ConfigError` if it must not start empty."""
    async with connect(ref, name="dfs") as cluster:
        await cluster.refresh_map()
        newest = cluster.get_map()
        node = next((node for node in newest.nodes if node.name == name), None)
        if node is None:
            raise ConfigError(
                f"the cluster has no node {name}: add it with `dfs cluster node add {name}` and "
                "`dfs cluster apply`"
            )
        if issued is not None and (given := subject_of(issued).name) != node.node_id.hex():
            invited = next((n.name for n in newest.nodes if n.node_id.hex() == given), "another")
            raise ConfigError(
                f"this invitation was for {invited}, not for {name}, and is now used up: get a "
                f"new one with `dfs cluster invite {name}`"
            )
        # A metadata node that has lost its data must not vote again, because it has forgotten its
        # promises. A chunkserver may start empty.
        blank = node.metadata_addr and not pathcheck.exists(data / DIRECTORIES[METADATA] / MARKER)
        if blank and await served_before(cluster.rpc, newest, node):
            raise ConfigError(f"{data} has no data, but {name} has served before. {AMNESIA}")
    return newest, node


def _install_credentials(local: ClusterDir, data: Path, issued: NodeCredentials) -> None:
    """Install credentials for the daemons, and for this machine's clients if they have none."""
    store(data, issued)
    if not pathcheck.exists(local.path / FILE):
        replace_file(local.path / FILE, issued.credential, secret=True)


async def _replace_banned_credential(
    local: ClusterDir, ref: ClusterRef, newest: ClusterMap, issued: NodeCredentials | None
) -> None:
    """Replace the machine's credential if it belongs to a node that is or will be banned."""
    file = local.path / FILE
    if issued is None or not pathcheck.exists(file):
        return
    try:
        old = subject_of(NodeCredentials(inputs.read_file(file, inputs.PEM_FILE), b""))
        if old.kind != NODE or old == subject_of(issued):
            return
        banned = {node_id for _, node_id in newest.removed} | await _leaving(ref, newest)
    except (DfsError, OSError, ValueError) as e:  # the invitation is used up, so continue
        log.warning(f"keeping {file}, because its validity cannot be checked: {e}")
        return
    if old.name in {node_id.hex() for node_id in banned}:
        replace_file(file, issued.credential, secret=True)
        log.info(f"replaced {file}, which belonged to a removed node")


async def _leaving(ref: ClusterRef, newest: ClusterMap) -> set[bytes]:
    """Return the IDs of the nodes whose removal has begun or is staged.

    The removal of a replaced node normally stays staged until its replacement runs.
    """
    async with connect(ref, name="dfs") as cluster:
        edits = (await Membership(cluster).staged()).edits
    names = {edit.name for edit in edits if isinstance(edit, Remove)}
    names |= {edit.old for edit in edits if isinstance(edit, Replace)}
    numbers = newest.transition.leaving if newest.transition is not None else ()
    return {n.node_id for n in newest.nodes if n.name in names or n.number in numbers}


def _write_files(local: ClusterDir, newest: ClusterMap) -> None:
    """Save the map and the cluster file. Raises `ConfigError` if they are another cluster's."""
    if local.has_map() and local.load_map().cluster_id != newest.cluster_id:
        raise ConfigError(
            f"{local.path} belongs to cluster {local.load_map().cluster_id.hex()[:8]}, but cluster "
            f"{newest.cluster_id.hex()[:8]} answered: remove the directory if it is no longer "
            "needed"
        )
    machine.make_directory(local.path)
    local.adopt(newest)


def _allow_address(node: ClusterNode, *, allow: bool) -> None:
    """Allow the daemons to listen without authentication, or raise `ConfigError`."""
    file = machine.ETC / OPTIONS
    text = read_text(file) if pathcheck.exists(file) else ""
    options = find(ClusterDir(machine.ETC).file)
    allowed = options is not None and options.table(DAEMON).get(ALLOW.strip("-")) is True
    variables = dict(_ASSIGNMENT.findall(text))
    if allowed or all(_may_listen(node, role, variables) for role in ROLES if node.address(role)):
        return
    line = f"DFS_DAEMON_OPTIONS={ALLOW}"
    if not allow or "DFS_DAEMON_OPTIONS" in variables:
        raise ConfigError(
            (
                "this cluster has no authentication, so any client that reaches "
                f"{_addresses(node)[0]} can read and change all data. To accept that, read "
                "docs/security.md, then "
            )
            + (f"add {ALLOW} to DFS_DAEMON_OPTIONS in {file}" if allow else f"pass {ALLOW}")
        )
    machine.make_directory(machine.ETC)
    if text and not text.endswith("\n"):
        text += "\n"
    replace_file(file, f"{text}{line}\n".encode())


def _may_listen(node: ClusterNode, role: str, variables: dict[str, str]) -> bool:
    """Whether a daemon without a credential may use its address, given its unit's variables."""
    names = ("DFS_DAEMON_OPTIONS", f"DFS_{PROGRAMS[role].upper()}_OPTIONS")
    return is_local(node.address(role)) or any(ALLOW in variables.get(name, "") for name in names)


def _addresses(node: ClusterNode) -> list[str]:
    return [address for role in ROLES if (address := node.address(role))]
