"""For `timeline.py`, in processes of any version: note when they send, receive and sync.

SIGRTMIN has the notes written to the file of the process's number in the folder DFS_STAMPS.
"""

import json
import os
import signal
import socket
from time import monotonic

stamps = []  # (time, what)
plain_receive, plain_sync = socket.socket.recv_into, os.fdatasync


def stamped(plain_send):
    def send(sock, *args):
        if sock.family != socket.AF_UNIX:  # Threads wake trio through such a socket.
            stamps.append((monotonic(), "send"))
        return plain_send(sock, *args)

    return send


def receive(*args):
    count = plain_receive(*args)
    stamps.append((monotonic(), "receive"))
    return count


def sync(fd):
    stamps.append((monotonic(), "sync"))
    plain_sync(fd)
    stamps.append((monotonic(), "synced"))


def dump(*_):
    path = f"{os.environ['DFS_STAMPS']}/{os.getpid()}"
    with open(f"{path}.new", "w") as file:
        json.dump(stamps, file)
    os.rename(f"{path}.new", path)


socket.socket.send = stamped(socket.socket.send)
socket.socket.sendmsg = stamped(socket.socket.sendmsg)
socket.socket.recv_into, os.fdatasync = receive, sync
signal.signal(signal.SIGRTMIN, dump)
