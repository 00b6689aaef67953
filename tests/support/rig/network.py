"""The network of a rig: a namespace for each machine, with a link to a hub.

The hub is a namespace too, so nothing touches the host's network. The machines see one subnet, but
the hub answers their ARP requests and routes their packets. Unlike a bridge, a router needs no
kernel module to filter. A machine cannot see the hub's faults, and they outlast its power cuts.
"""

import contextlib
import itertools
import os
import socket
import statistics
import subprocess
import sys
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.support.plugins.needs import require
from tests.support.rig.commands import NAMESPACES, batch, entered, run, within
from tests.support.rig.faults import Faults
from tests.support.rig.shaping import shape

DELAY_PROGRAM = Path(__file__).with_name("delay.py")
HUB_ADDRESS = "10.99.0.254"  # the sender of its ARP requests


@dataclass(frozen=True)
class Traffic:
    """The bytes that a machine has received and sent. A batch of TCP segments has one header."""

    received: int
    sent: int

    def __sub__(self, earlier):
        return Traffic(self.received - earlier.received, self.sent - earlier.sent)


@dataclass(frozen=True)
class LinkLimit:
    mbit: float
    ends: frozenset  # one machine for its whole link, or two for the packets between them


class Network:
    """The links of the named machines. The Nth machine has the address 10.99.0.N."""

    _made = itertools.count()

    def __init__(self, names):
        self.hub = f"dfs{os.getpid()}-{next(self._made)}"
        self.addresses = {name: f"10.99.0.{i}" for i, name in enumerate(names, 1)}
        self._ports = {name: f"port{i}" for i, name in enumerate(names, 1)}
        self._drops = Faults(partial(self._set_rules, "filter"))
        self._delays = Faults(partial(self._set_rules, "mangle"))
        self._limits = Faults(self._set_limits)
        self._queues = {}  # seconds -> the number of the netfilter queue with that delay
        self._queue_numbers = itertools.count()
        self._shapes = {}  # (namespace, device) -> the commands that last shaped it
        self._cleanup = contextlib.ExitStack()

    def __enter__(self):
        require("CAP_SYS_ADMIN", "CAP_NET_ADMIN", "ip", "iptables", "tc")
        with self._cleanup:
            self._host = self._cleanup.enter_context(open("/proc/thread-self/ns/net"))
            for netns in (self.hub, *map(self.netns, self.addresses)):
                run("ip", "netns", "add", netns)
                self._cleanup.callback(run, "ip", "netns", "delete", netns)
            batch(self.hub, "ip", f"address add {HUB_ADDRESS} dev lo", "link set lo up")
            self._set_in_hub("ip_forward", 1)
            for name in self.addresses:
                self._add_link(name)
            self._cleanup = self._cleanup.pop_all()
        return self

    def __exit__(self, *exc):
        self._cleanup.close()

    def add(self, name):
        """Link another machine. The cuts that are already active do not apply to it."""
        number = len(self.addresses) + 1
        address = f"10.99.0.{number}"
        assert address != HUB_ADDRESS, f"the subnet has no address left for {name}"
        run("ip", "netns", "add", self.netns(name))
        self._cleanup.callback(run, "ip", "netns", "delete", self.netns(name))
        with self._limits.reapplied():
            self._ports[name] = f"port{number}"
            self.addresses[name] = address
            self._add_link(name)

    def netns(self, name):
        """The name of a machine's namespace."""
        return f"{self.hub}-{name}"

    def outside(self):
        """A context in which this thread is on no machine."""
        return entered(f"/proc/self/fd/{self._host.fileno()}")

    def traffic(self, name):
        """The bytes on a machine's link so far."""
        with entered(self.hub):
            table = Path("/proc/thread-self/net/dev").read_text()
        counters = table.partition(f"{self._ports[name]}:")[2].split()
        into_hub, out_of_hub = int(counters[0]), int(counters[8])
        return Traffic(received=out_of_hub, sent=into_hub)

    @contextlib.contextmanager
    def connection(self, name, peer, timeout=30):
        """The two sockets of a new TCP connection between two machines."""
        with contextlib.ExitStack() as stack:
            with entered(self.netns(peer)):
                listener = stack.enter_context(socket.create_server((self.addresses[peer], 0)))
            with entered(self.netns(name)):
                near = stack.enter_context(
                    socket.create_connection(listener.getsockname(), timeout)
                )
            listener.settimeout(timeout)
            far = stack.enter_context(listener.accept()[0])
            far.settimeout(timeout)
            yield near, far

    def round_trip(self, name, peer, count=21):
        """The measured median of the round-trip time between two machines, in seconds."""
        times = []
        with self.connection(name, peer) as (near, far):
            for _ in range(count):
                start = time.monotonic()
                near.send(b"x")
                far.send(far.recv(1))
                near.recv(1)
                times.append(time.monotonic() - start)
        return statistics.median(times)

    # ------------------------------------------------------------------------------------- faults

    def cut(self, side, other_side=None, *, one_way=False):
        """Silently drop the packets between two lists of machines, or between one and all others.

        With `one_way`, only the packets from `side` are dropped.
        """
        paths = self._paths(side, other_side, one_way)
        return self._drops.add([f"{path} -j DROP" for path in paths])

    def drop_connections(self, name):
        """Silently drop a machine's present TCP connections, as a firewall does that forgets them."""
        rules = []
        for line in run(*within(self.netns(name)), "ss", "-Htn").stdout.splitlines():
            near, far = (end.rpartition(":")[2] for end in line.split()[3:5])
            rules.append(f"-i {self._ports[name]} -p tcp --sport {near} --dport {far} -j DROP")
            rules.append(f"-o {self._ports[name]} -p tcp --sport {far} --dport {near} -j DROP")
        return self._drops.add(rules)

    def lose(self, share, name):
        """Drop a random fraction of the packets on their way to a machine."""
        chance = f"-m statistic --mode random --probability {share}"
        return self._drops.add([f"-o {self._ports[name]} {chance} -j DROP"])

    def delay(self, seconds, side=None, other_side=None):
        """Delay packets by `seconds` in each direction: all of them, or those that `cut` would drop.

        Where delays overlap, the newest one applies.
        """
        paths = [""] if side is None else self._paths(side, other_side)
        if seconds not in self._queues:
            self._queues[seconds] = self._start_queue(seconds)
        target = f"NFQUEUE --queue-num {self._queues[seconds]}"
        return self._delays.add([f"{path} -j {target}" for path in paths])

    def limit(self, mbit, name, peer=None):
        """Limit a machine's link, or only its packets to and from `peer`, in each direction.

        Where limits overlap, the lowest one applies.
        """
        ends = frozenset({name, peer or name})
        assert ends <= self.addresses.keys(), f"the rig has only {list(self.addresses)}"
        assert mbit > 0, "a link needs a positive rate: use `cut` to stop it"
        return self._limits.add(LinkLimit(mbit, ends))

    def heal(self):
        """End all faults of the network."""
        for faults in (self._drops, self._delays, self._limits):
            faults.clear()

    def change_address(self, name, address):
        """Change a machine's address, as a new DHCP lease would."""
        with self._limits.reapplied():
            old = self.addresses[name]
            batch(self.netns(name), "ip", f"address delete {old}/24 dev eth0")
            batch(self.hub, "ip", f"route delete {old}")
            self.addresses[name] = address
            self._connect(name)

    def disconnect(self, name):
        """Silently drop all packets of a machine until `reconnect`, which `heal` does not call."""
        self._edit_disconnection("--append", name)

    def reconnect(self, name):
        """Give a disconnected machine a new namespace, which knows none of its old connections.

        In the old one, the kernel would still deliver the data that killed processes had sent.
        """
        netns = self.netns(name)
        with self._limits.reapplied(), open(NAMESPACES / netns) as old:
            run("ip", "netns", "delete", netns)
            run("ip", "netns", "add", netns)
            with entered(f"/proc/self/fd/{old.fileno()}"):
                run("ip", "link", "set", "eth0", "netns", netns)
            self._shapes.pop((netns, "eth0"), None)  # a device loses its limits when it moves
            self._connect(name)
        self._edit_disconnection("--delete", name)

    # ------------------------------------------------------------------- the kernel's configuration

    def _set_in_hub(self, setting, value):
        with entered(self.hub):
            Path("/proc/sys/net/ipv4", setting).write_text(str(value))

    def _add_link(self, name):
        port = self._ports[name]
        peer = f"peer name eth0 netns {self.netns(name)}"
        batch(self.hub, "ip", f"link add {port} up type veth {peer}")
        self._set_in_hub(f"conf/{port}/proxy_arp", 1)
        self._set_in_hub(f"neigh/{port}/proxy_delay", 0)
        self._connect(name)

    def _connect(self, name):
        address = self.addresses[name]
        batch(
            self.netns(name),
            "ip",
            f"address add {address}/24 dev eth0",
            "link set eth0 up",
            "link set lo up",
            "route replace 10.99.0.0/24 dev eth0 congctl cubic",  # as in Debian, on any host
        )
        batch(self.hub, "ip", f"route replace {address} dev {self._ports[name]}")

    def _paths(self, side, other_side, one_way=False):
        """The iptables matches for the packets between two lists of machines."""
        if other_side is None:
            other_side = [name for name in self.addresses if name not in side]
        pairs = list(itertools.product(side, other_side))
        if not one_way:
            pairs += itertools.product(other_side, side)
        return [f"-i {self._ports[source]} -o {self._ports[target]}" for source, target in pairs]

    def _set_rules(self, table, rules_of_faults):
        """Replace the forwarding rules of a table in one step. Later rules take precedence."""
        rules = [f"-I FORWARD {rule}" for rule in itertools.chain(*rules_of_faults)]
        script = "\n".join([f"*{table}", "-F FORWARD", *rules, "COMMIT\n"])
        run(*within(self.hub), "iptables-restore", "--wait", "--noflush", input=script)

    def _edit_disconnection(self, action, name):
        iptables = (*within(self.hub), "iptables", "--wait", "--table", "mangle", action)
        run(*iptables, "PREROUTING", "-i", self._ports[name], "-j", "DROP")
        run(*iptables, "POSTROUTING", "-o", self._ports[name], "-j", "DROP")

    def _start_queue(self, seconds):
        """Start a queue that lasts as long as the network, so that no held packet is lost."""
        number = next(self._queue_numbers)
        process = subprocess.Popen(
            [*within(self.hub), sys.executable, "-I", DELAY_PROGRAM, str(number), str(seconds)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,  # after Ctrl-C, daemons need the network until they stop
        )

        @self._cleanup.callback
        def stop():
            status = process.poll()
            process.kill()
            process.communicate()
            assert status is None, "the delay has failed and lost packets: see its error above"

        assert process.stdout.readline() == b"ready\n", "the delay needs a kernel with NFQUEUE"
        return number

    def _set_limits(self, limits):
        def lowest(*ends):
            return min((limit.mbit for limit in limits if limit.ends == {*ends}), default=None)

        for name, port in self._ports.items():
            by_source = {
                address: lowest(name, peer)
                for peer, address in self.addresses.items()
                if peer != name and lowest(name, peer)
            }
            self._shape(self.netns(name), "eth0", lowest(name), {})
            self._shape(self.hub, port, lowest(name), by_source)

    def _shape(self, netns, device, mbit, by_source):
        commands = list(shape(device, mbit, by_source))
        if commands != self._shapes.get((netns, device)):  # shaping drops the queued packets
            batch(netns, "tc", *commands)
            self._shapes[netns, device] = commands
