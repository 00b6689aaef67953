"""Segment files hold the chunks of all volumes, so users with grants get no descriptors."""

import random

from dfs.auth.grants import Grants
from dfs.chunkserver.short_circuit import ShortCircuitServer
from dfs.disk.real import RealDisk
from dfs.env import Env, RequestContext


def test_only_unrestricted_clients_learn_the_socket_and_its_token(tmp_path):
    disk = RealDisk(tmp_path)
    door = ShortCircuitServer(Env(None, disk, None, None, random.Random(1)), 7)
    ask = door.handlers()["chunk.door"]
    assert ask(RequestContext("operator", 0, 0.0, 0), (), b"")[0][3] == door.server.token
    assert ask(RequestContext("alice", 0, 0.0, 0, Grants(b"k1")), (), b"")[0] == (7, b"", "", b"")
    disk.close()
