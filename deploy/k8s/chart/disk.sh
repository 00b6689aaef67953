# shellcheck shell=sh
# Decides whether an empty disk of `chunkserver.disks` may join the cluster. $FIRST is the volume of the pod's claim.
if [ ! -e "$DATA/MARKER" ]; then
    guide='See "Several disks" in docs/kubernetes-nodes.md.'
    # The fourth field is / only if the host path is the root of a file system.
    if [ -z "$ALLOW_DIRECTORY" ] && ! grep -qF " / ${DATA%/*} " /proc/self/mountinfo; then
        echo "No disk is mounted at $DISK on $NODE_NAME. Mount one and delete this pod, or set allowDirectory. $guide" >&2
        exit 1
    fi
    # A claim on a network disk lets the pod move, and each move would give up the data of these disks.
    [ -s "$FIRST/disks-node" ] || echo "$NODE_NAME" >>"$FIRST/disks-node"
    home=$(head -n 1 "$FIRST/disks-node")
    if [ "$home" != "$NODE_NAME" ]; then
        echo "This pod has left its disks on $home. Move it back, or give them up by deleting /data/disks-node in" \
            "the container chunkserver. $guide" >&2
        exit 1
    fi
    until dfs volume list >/dev/null; do
        echo "$DISK joins when the cluster answers"
        sleep 5
    done
    # The disk shares the failure domains of its pod, whose host in the map may not be the name of its node.
    status=$(dfs cluster status --json || true) # a warning also sets the exit status
    for field in host zone; do
        value=$(printf %s "$status" | python -c 'import json, sys
nodes = {node["name"]: node for node in json.load(sys.stdin)["nodes"]}
print(nodes[sys.argv[1]][sys.argv[2]])' "$POD_NAME" "$field")
        set -- "$@" "--$field=$value"
    done
fi
