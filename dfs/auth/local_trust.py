"""Authentication of local connections by the user ID that the kernel reports.

Every user of a machine can connect to a loopback port. Both ends therefore ask the kernel, once per
connection, which user owns the other end. Root and the process's own user are trusted, because they
can read its memory and files anyway. An operator can name further users.

A TCP socket is looked up by its addresses and ports with sock_diag(7), which takes 20 us and no
privileges. Where a sandbox forbids that, a thread searches /proc/net/tcp. Unix sockets use
SO_PEERCRED. A socket that is closed or not yet accepted has no inode and shows UID 0, so such a
result is rejected, and a client checks only after the server's greeting.

Other connections are not checked, because the peer may be remote. A program that forwards a
loopback port, such as ssh, lends its own rights to its clients.
"""

import errno
import grp
import os
import pwd
import socket
from dataclasses import dataclass, replace
from pathlib import Path
from struct import Struct

import trio

from dfs.base.sizes import is_number
from dfs.errors import ConfigError

VARIABLE = "DFS_LOCAL_USERS"  # further trusted users; see `LocalTrust.of`
EVERYBODY = "any"
ACCOUNT = "dfs"  # the user that runs the daemons in `deploy/systemd`
NOBODY = 65534  # also stands for any user that is unmapped in this user namespace
_ESTABLISHED = 1

_SOCK_DIAG = 4  # netlink family
_BY_FAMILY = 20  # SOCK_DIAG_BY_FAMILY
_REQUEST = 1  # NLM_F_REQUEST
_ERROR = 2  # NLMSG_ERROR
_HEAD = Struct("=IHHII")  # nlmsghdr: length, type, flags, sequence, port
# inet_diag_req_v2: family, protocol, extensions, states, sockid (ports, addresses, device, cookie)
_QUESTION = Struct("=BBBxI2s2s16s16sI8s")
_ANSWER = Struct("=BB2x48x12xII")  # inet_diag_msg: family, state, ..., uid, inode
_ANY_COOKIE = b"\xff" * 8
_MAPPED = bytes(10) + b"\xff\xff"
_CREDENTIALS = Struct("=3I")  # ucred: pid, uid, gid
_IPV6_LOOPBACK = bytes(15) + b"\x01"

_End = tuple[bytes, int]  # packed address (4 or 16 bytes), port
_reading = trio.CapacityLimiter(1)  # threads that read tables and user databases


@dataclass(frozen=True, slots=True)
class LocalTrust:
    """The local users that may be at the other end of this process's connections."""

    users: frozenset[int]
    groups: frozenset[int] = frozenset()
    everybody: bool = False

    @classmethod
    def of(cls, text: str) -> LocalTrust:
        """Trust root, the current user, and those in `text`: `alice,1001,@group`, or `any`.

        Raises `ConfigError` for an unknown name.
        """
        users = {0, os.geteuid()}
        groups = set[int]()
        names = [name.strip() for name in text.split(",") if name.strip()]
        for name in names:
            try:
                if name.startswith("@"):
                    group = name.removeprefix("@")
                    groups.add(int(group) if is_number(group) else grp.getgrnam(group).gr_gid)
                elif name != EVERYBODY:
                    users.add(int(name) if is_number(name) else pwd.getpwnam(name).pw_uid)
            except KeyError:
                raise ConfigError(
                    f"this machine has no user or group {name!r}: list the users and @groups that"
                    f" may connect over loopback, separated by commas, or write {EVERYBODY!r}"
                ) from None
        return cls(frozenset(users), frozenset(groups), EVERYBODY in names)

    @classmethod
    def of_environment(cls) -> LocalTrust:
        """As `of`, with the text of the variable `DFS_LOCAL_USERS`."""
        return cls.of(os.environ.get(VARIABLE, ""))

    @classmethod
    def of_servers(cls, owner: int) -> LocalTrust:
        """The trust of a client, which also accepts daemons run by the user `dfs` or by `owner`."""
        try:
            daemons = pwd.getpwnam(ACCOUNT).pw_uid
        except KeyError:  # this machine has no such account
            daemons = 0
        return cls.of_environment().also(daemons, owner)

    def also(self, *users: int) -> LocalTrust:
        """Return a copy that also trusts these users."""
        return replace(self, users=self.users.union(users))

    async def find_untrusted(self, sock: socket.socket) -> str:
        """Describe the user at the other end if that user is not trusted; otherwise return "".

        Raises `ConnectionError` if no process owns the other end.
        """
        if self.everybody or not is_loopback(sock):
            return ""
        try:
            uid = find_user(sock)
            if uid is None:
                uid = await trio.to_thread.run_sync(_search_proc_net, sock, limiter=_reading)
        except ConnectionError:
            raise
        except OSError as e:
            return f"a user that the kernel does not identify ({e.strerror or e})"
        if uid == NOBODY:
            return (
                f"uid {uid} (the user `nobody` or an unmapped user; only {EVERYBODY!r} admits it)"
            )
        trusted = uid in self.users
        if self.groups and not trusted:
            trusted = await trio.to_thread.run_sync(self._is_member, uid, limiter=_reading)
        return "" if trusted else f"the user with uid {uid}"

    def _is_member(self, uid: int) -> bool:
        try:
            user = pwd.getpwuid(uid)
        except KeyError:
            return False
        return not self.groups.isdisjoint(os.getgrouplist(user.pw_name, user.pw_gid))


def find_user(sock: socket.socket) -> int | None:
    """The UID at the other end of a local connection; None if sock_diag is unavailable.

    Raises `ConnectionError` if no process owns the other end.
    """
    if sock.family == socket.AF_UNIX:
        credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        _, uid, _ = _CREDENTIALS.unpack(credentials)
        return int(uid)
    ours, theirs = _ends(sock)
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _SOCK_DIAG) as kernel:
            kernel.setblocking(False)  # the answer is there once the question was sent
            found = _ask(kernel, theirs, ours)
            if found is None and _ask(kernel, ours, theirs) is None:
                return None  # sock_diag does not even find the local end
    except OSError:
        return None
    return _established_uid(found)


def _ask(kernel: socket.socket, end: _End, other: _End) -> tuple[int, int, int] | None:
    """(state, uid, inode) of the socket at `end` that is connected to `other`."""
    address, port = end
    other_address, other_port = other
    family = socket.AF_INET if len(address) == 4 else socket.AF_INET6
    question = _QUESTION.pack(
        family, socket.IPPROTO_TCP, 0, 0xFFFFFFFF,
        port.to_bytes(2, "big"), other_port.to_bytes(2, "big"),
        address, other_address, 0, _ANY_COOKIE,
    )  # fmt: skip
    size = _HEAD.size + len(question)
    kernel.send(_HEAD.pack(size, _BY_FAMILY, _REQUEST, 0, 0) + question)
    answer = kernel.recv(4096)
    kind = _HEAD.unpack_from(answer)[1]
    if kind == _ERROR:
        (code,) = Struct("=i").unpack_from(answer, _HEAD.size)
        if code != -errno.ENOENT:
            raise OSError(-code, os.strerror(-code))
        return None
    _, state, uid, inode = _ANSWER.unpack_from(answer, _HEAD.size)
    return state, uid, inode


def _established_uid(found: tuple[int, int, int] | None) -> int:
    if found is None:
        raise _gone()
    state, uid, inode = found
    if state != _ESTABLISHED or not inode:
        raise _gone()
    return uid


def _search_proc_net(sock: socket.socket) -> int:
    """As `find_user`, from the tables of all connections; for a thread."""
    ours, theirs = _ends(sock)
    found = None
    for name in ("tcp", "tcp6"):
        try:
            table = Path("/proc/net", name).read_text()
        except FileNotFoundError:  # a kernel without IPv6
            if name == "tcp":
                raise
            continue
        wanted = [_in_table(theirs, name), _in_table(ours, name)]
        for line in table.splitlines()[1:]:
            fields = line.split()
            if fields[1:3] == wanted:
                state = int(fields[3], 16)
                uid = int(fields[7])
                inode = int(fields[9])
                found = state, uid, inode
    return _established_uid(found)


def _in_table(end: _End, name: str) -> str:
    address, port = end
    if name == "tcp6" and len(address) == 4:
        address = _MAPPED + address
    # as the kernel prints them: words of four bytes in the machine's order
    words = Struct(f"={len(address) // 4}I").unpack(address)
    return "".join(f"{word:08X}" for word in words) + f":{port:04X}"


def _ends(sock: socket.socket) -> tuple[_End, _End]:
    """The local and the remote end, with IPv4-mapped addresses converted to IPv4."""
    try:
        return _end(sock.getsockname()), _end(sock.getpeername())
    except OSError as e:
        raise _gone() from e


def _gone() -> ConnectionError:
    return ConnectionError(errno.ENOTCONN, "no process owns the other end of the connection")


def _end(name: tuple[str, int]) -> _End:
    scoped_host, port = name[:2]  # The name of an IPv6 socket has two more fields.
    host, _, _ = scoped_host.partition("%")
    if ":" not in host:
        return socket.inet_pton(socket.AF_INET, host), port
    address = socket.inet_pton(socket.AF_INET6, host)
    return address.removeprefix(_MAPPED), port


def is_loopback(sock: socket.socket) -> bool:
    """Whether only this machine can be at the other end."""
    if sock.family == socket.AF_UNIX:
        return True
    # One end is enough, because a client can bind to any address of the machine.
    for address, _ in _ends(sock):
        is_ipv4_loopback = len(address) == 4 and address[0] == 127
        if is_ipv4_loopback or address == _IPV6_LOOPBACK:
            return True
    return False
