"""Opening a session in the place of a dead one."""

from dfs.client.session.recovery import SessionRecovery


class Successor(SessionRecovery):
    """The successor of the client that opened its session with the last of these nonces."""

    def __init__(self, nonces):
        self.predecessors, self.nonces = tuple(nonces[-1:]), nonces

    def before_open(self, nonce):
        self.nonces.append(nonce)
