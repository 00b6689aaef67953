"""A second dfs cluster, `busan`, which has one pod in a namespace of its own."""

import json
import shlex

from kubernetes import workloads

HOST = "tcp://peer.peer.busan.svc"
MEMBER = {"name": "peer", "host": "peer", "zone": "busan"}
SPEC = {"nodes": [MEMBER | {"metadata_addr": f"{HOST}:7401", "chunk_addr": f"{HOST}:7402"}]}
START = f"""
cd /tmp
echo {shlex.quote(json.dumps(SPEC))} >spec.json
dfs cluster init --secure --spec spec.json --dir peer
start() {{
    dfs node format --data=data/$1 --role=$1 --name=peer --cluster-map=peer/map \\
        --authority=peer/authority.pem
    python -m $1 --data data/$1 --map peer/map --listen "tcp://*:$2" &
}}
start metadata 7401
start chunkserver 7402
dfs cluster bootstrap
touch ready
wait"""
EXEC = "kubectl -n busan exec peer --"


def start(session):
    container = {
        "name": "dfs",
        "image": "dfs:one",
        "args": ["sh", "-ec", START],
        "env": [{"name": "DFS_CLUSTER", "value": "/tmp/peer/cluster.json"}],
        "startupProbe": {
            "exec": {"command": ["test", "-e", "/tmp/ready"]},
            "periodSeconds": 2,
            "failureThreshold": 90,
        },
    }
    spec = {"hostname": "peer", "subdomain": "peer", "containers": [container]}
    pod = workloads.pod("peer", "peer", spec)
    pod["metadata"]["namespace"] = "busan"
    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": pod["metadata"],
        "spec": {
            "clusterIP": "None",
            "publishNotReadyAddresses": True,
            "selector": {"app": "peer"},
        },
    }
    session.run("kubectl create namespace busan")
    session.run("kubectl -n busan wait --for=create serviceaccount/default")
    session.cluster.apply(service, pod)
    session.run("kubectl -n busan wait --for=condition=Ready --timeout=3m pod/peer")


def shell(session, script):
    return session.run(f"{EXEC} sh -ec {shlex.quote(script)}")
