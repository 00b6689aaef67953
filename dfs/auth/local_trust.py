"""Who is at the other end of a connection on this machine, as the kernel knows it.

A loopback port is open to every user of the machine.  So both ends ask the kernel, once for each
connection, to whom the other end belongs, and nothing is paid for a message: root and our own user
are trusted, who can read our memory and disks anyway; others only if an operator names them.

TCP sockets are looked up by their exact four addresses and ports (sock_diag(7), 20 us, no
privileges), or in /proc/net/tcp (milliseconds, on a thread) where a sandbox forbids that; for unix
sockets the kernel keeps the answer (SO_PEERCRED).  The answer counts only for a socket that is
established and belongs to a process: one that was closed at once, or that a server has not accepted
yet, has no inode and shows uid 0.  So a client looks after it was greeted.

Connections between addresses that are not loopback are not looked at, since the other end may be on
another machine.  Whoever forwards a loopback port (ssh, a proxy) lends his own rights.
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

from dfs.errors import ConfigError

VARIABLE = "DFS_LOCAL_USERS"  # whom to trust besides root and ourselves, see `LocalTrust.of`
EVERYBODY = "any"
ACCOUNT = "dfs"  # as which the units of `deploy/systemd` run daemons
NOBODY = 65534  # also stands for whoever has no number in our user namespace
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

_End = tuple[bytes, int]  # packed address (4 or 16 bytes), port
_reading = trio.CapacityLimiter(1)  # threads that read tables and user databases


@dataclass(frozen=True, slots=True)
class LocalTrust:
    """Which users of this machine may be at the other end of our connections."""

    users: frozenset[int]
    groups: frozenset[int] = frozenset()
    everybody: bool = False

    @classmethod
    def of(cls, text: str) -> "LocalTrust":
        """Root, ourselves, and whom `text` names: `alice,1001,@group`, or `any` for everybody.

        Raises `ConfigError` for a name that this machine does not know.
        """
        users = {0, os.geteuid()}
        groups = set[int]()
        names = [name.strip() for name in text.split(",") if name.strip()]
        for name in names:
            try:
                if name.startswith("@"):
                    known = name[1:].isdecimal()
                    groups.add(int(name[1:]) if known else grp.getgrnam(name[1:]).gr_gid)
                elif name != EVERYBODY:
                    users.add(int(name) if name.isdecimal() else pwd.getpwnam(name).pw_uid)
            except KeyError:
                raise ConfigError(
                    f"this machine has no user or group {name!r}: list the users and @groups that"
                    f" may connect over loopback, separated by commas, or write {EVERYBODY!r}"
                ) from None
        return cls(frozenset(users), frozenset(groups), EVERYBODY in names)

    @classmethod
    def of_environment(cls) -> "LocalTrust":
        """As `of`, with the text of the variable `DFS_LOCAL_USERS`."""
        return cls.of(os.environ.get(VARIABLE, ""))

    @classmethod
    def of_servers(cls, owner: int) -> "LocalTrust":
        """As a client of daemons has it: these may also be those of user `dfs`, or of `owner`."""
        try:
            daemons = pwd.getpwnam(ACCOUNT).pw_uid
        except KeyError:  # the daemons of this machine, if there are any, are somebody else's
            daemons = 0
        return cls.of_environment().also(daemons, owner)

    def also(self, *users: int) -> "LocalTrust":
        """This and more users."""
        return replace(self, users=self.users.union(users))

    async def find_untrusted(self, sock: socket.socket) -> str:
        """Who is at the other end, for people, if that is nobody we trust; else "".

        Raises `ConnectionError` when nobody is there any more, or yet.
        """
        if self.everybody or not is_loopback(sock):
            return ""
        try:
            uid = find_user(sock)
            if uid is None:
                uid = await trio.to_thread.run_sync(_search, sock, limiter=_reading)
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
    """uid of the other end of a loopback or unix connection; None: the kernel must not be asked.

    Raises `ConnectionError` when no process has the other end, or none has it yet.
    """
    if sock.family == socket.AF_UNIX:
        credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        return int(_CREDENTIALS.unpack(credentials)[1])
    ours, theirs = _ends(sock)
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _SOCK_DIAG) as kernel:
            kernel.setblocking(False)  # the answer is there once the question was sent
            found = _ask(kernel, theirs, ours)
            if found is None and _ask(kernel, ours, theirs) is None:
                return None  # it does not even know our own end
    except OSError:
        return None
    return _judge(found)


def _ask(kernel: socket.socket, end: _End, other: _End) -> tuple[int, int, int] | None:
    """(state, uid, inode) of the socket at `end` that is connected to `other`."""
    family = socket.AF_INET if len(end[0]) == 4 else socket.AF_INET6
    question = _QUESTION.pack(
        family, socket.IPPROTO_TCP, 0, 0xFFFFFFFF,
        end[1].to_bytes(2, "big"), other[1].to_bytes(2, "big"),
        end[0], other[0], 0, _ANY_COOKIE,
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


def _judge(found: tuple[int, int, int] | None) -> int:
    if found is None or found[0] != _ESTABLISHED or not found[2]:
        raise _gone()
    return found[1]


def _search(sock: socket.socket) -> int:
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
                found = int(fields[3], 16), int(fields[7]), int(fields[9])
    return _judge(found)


def _in_table(end: _End, name: str) -> str:
    address, port = end
    if name == "tcp6" and len(address) == 4:
        address = _MAPPED + address
    # as the kernel prints them: words of four bytes in the machine's order
    words = Struct(f"={len(address) // 4}I").unpack(address)
    return "".join(f"{word:08X}" for word in words) + f":{port:04X}"


def _ends(sock: socket.socket) -> tuple[_End, _End]:
    """Our end and the other; IPv4 addresses inside IPv6 as what they are."""
    try:
        return _end(sock.getsockname()), _end(sock.getpeername())
    except OSError as e:
        raise _gone() from e


def _gone() -> ConnectionError:
    return ConnectionError(errno.ENOTCONN, "no process owns the other end of the connection")


def _end(name: tuple[str, int]) -> _End:
    host = name[0].partition("%")[0]
    if ":" not in host:
        return socket.inet_pton(socket.AF_INET, host), name[1]
    address = socket.inet_pton(socket.AF_INET6, host)
    return address.removeprefix(_MAPPED), name[1]


def is_loopback(sock: socket.socket) -> bool:
    """Whether only this machine can be at the other end."""
    if sock.family == socket.AF_UNIX:
        return True
    # One end is enough: who connects may choose any address of the machine as his own.
    return any(a[0] == 127 if len(a) == 4 else a == bytes(15) + b"\x01" for a, _ in _ends(sock))
