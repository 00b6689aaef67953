# shellcheck shell=sh
# Prepares a daemon's data directory. The arguments go to `dfs node format`, which leaves the pod's own data
# unchanged, refuses any other data, and adds a new pod to the cluster. $SETUP is the ConfigMap dfs-setup.
zone=
if [ ! -e "$DATA/MARKER" ]; then
    if df --output=fstype "${DATA%/*}" | grep -qxE 'fuse(blk)?\.dfs'; then
        echo "$DATA is on a dfs volume, which cannot hold the data of dfs. Choose another storage class, and delete" \
            'this pod and its claim. See "Where the data is stored" in docs/kubernetes.md.' >&2
        exit 1
    fi
    until [ -e "$SETUP/$NODE_NAME" ]; do
        echo "waiting until the setup pod publishes the zone of $NODE_NAME"
        sleep 5
    done
    zone=$(cat "$SETUP/$NODE_NAME")
    # Only the running cluster can tell a new pod from a member that has lost its disk.
    if [ -e "$SETUP/_cluster" ] && ! dfs volume list >/dev/null; then
        echo "$DATA is empty, and the existing cluster does not answer. Mount this pod's disk, or start the" \
            'other metadata pods. To discard the cluster, see "Uninstalling" in docs/kubernetes.md.' >&2
        exit 1
    fi
    if [ -e "$SETUP/_cluster" ] && [ -n "${RELOCATE-}" ]; then
        set -- "$@" --relocate
    fi
fi
exec dfs node format --data="$DATA" --host="$NODE_NAME" --zone="$zone" "$@"
