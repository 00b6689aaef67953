"""Checks that a pod reads the replica of its node directly from the disk."""

import hashlib
import re
from random import Random

from kubernetes import nodes
from kubernetes.workloads import Claim

FIRST = 1_000_000  # The file has consecutive numbers, in lines of 8 bytes.
BLOCK = 64 << 10
LINES = BLOCK // 8  # of a block
BLOCKS = 512
READS = 16  # in a round


def check(session, node):
    """Needs a chunkserver on the node, and mounts without a disk cache."""
    claim = Claim(session)
    store = "dd of=/data/file bs=4M iflag=fullblock conv=fsync status=none"
    claim.shell(node, f"seq {FIRST} {FIRST + BLOCKS * LINES - 1} | {store}")
    claim.stop_pods()  # The next pod gets a mount with an empty cache.
    unread = Random(1).sample(range(BLOCKS), BLOCKS)

    def read_some():
        assert unread, "the whole file is read, and no round was local"
        _read(claim, node, [unread.pop() for _ in range(READS)])

    def round_is_local():
        before = _local_reads(claim, session, node)
        read_some()
        growth = _local_reads(claim, session, node) - before
        session.say(f"{growth} local reads for {READS} blocks")
        return growth > READS / 2  # The first reads of each chunk go to the chunkserver.

    read_some()
    session.wait("local reads", round_is_local)
    reader = session.containers("-l", f"app={claim.name}")
    daemons = nodes.daemons_on(session, f"node{node}")
    (chunkserver,) = (name for name in daemons if name.startswith("chunkserver"))
    session.run(f"kubectl -n dfs delete pod {chunkserver}")  # The socket's path has the pod's UID.
    session.rollout("sts/chunkserver")
    session.wait("local reads from the new chunkserver", round_is_local)
    assert session.containers("-l", f"app={claim.name}") == reader
    claim.delete()


def _read(claim, node, blocks):
    """Verify these blocks, and give the counters time to include them."""
    read = f"dd if=/data/file bs={BLOCK} skip=$n count=1 iflag=direct status=none"
    script = f"for n in {' '.join(map(str, blocks))}; do {read}; done | sha256sum; sleep 1"
    text = "".join(f"{FIRST + n * LINES + line}\n" for n in blocks for line in range(LINES))
    assert claim.shell(node, script).split()[0] == hashlib.sha256(text.encode()).hexdigest()


def _local_reads(claim, session, node):
    here = ("-l", "app.kubernetes.io/name=mounts", f"--field-selector=spec.nodeName=node{node}")
    (pod,) = session.cluster.get("pods", "-n", "dfs", *here)
    text = session.cluster.run("curl", "-fsS", f"http://{pod['status']['podIP']}:9100/metrics")
    (volume,) = session.cluster.get(f"pv/{claim.persistent_volume}")
    volume_id = volume["spec"]["csi"]["volumeHandle"].partition("@")[2]
    sample = rf'^dfs_mount_lane_local_reads_total\S*volume_id="{volume_id}\S* (\S+)'
    (count,) = re.findall(sample, text, re.MULTILINE)
    return int(float(count))
