#!/usr/bin/env bash
# Starts a three-node cluster on this machine, mounts a volume, and copies real files in and out.
#
#   deploy/quickstart.sh [up]    install missing dependencies, start, copy and compare; safe to repeat
#   deploy/quickstart.sh sites   start three active-active sites instead, and show a conflict; safe to repeat
#   deploy/quickstart.sh down    unmount, stop the clusters and remove their data; keeps the logs after a failure
#
# DFS_DEMO_DIR     directory for all data and logs (default: .demo in the checkout)
# DFS_DEMO_SMALL   set to 1 to copy only a few MB
#
# A run may be interrupted anywhere. These files in a cluster's directory tell the next run what to do:
#
#   .dfs-incomplete  The cluster is half created or half removed, so the next run removes it.
#   run/mounting     A mount process may still be starting, so the next run stops it.
#   copied           The demo has finished, so the next run copies nothing.
set -euo pipefail
trap 'exit 130' INT # also if the interrupted command is one that may fail
ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source=deploy/lib.sh
. "$ROOT/deploy/lib.sh"

DEMO=$(realpath -m "${DFS_DEMO_DIR:-$ROOT/.demo}")
DFS="$VENV/bin/dfs"
MNT="$DEMO/mnt"
VOLUME=demo
SITES=(seoul virginia ship)
SITES_DIR="$DEMO/sites"
CLUSTER_FILES=(cluster.json map credential.pem authority.pem node1 node2 node3 run .dfs-transfer copied)
SMALL=${DFS_DEMO_SMALL:-}
export DFS_CLUSTER="$DEMO/cluster.json"

install_dfs() {
    local tools=()
    ! has_fuse_device || ! can_install || tools=(fusermount3:fuse3)
    setup s3,dashboard "${tools[@]}"
}

# Prints the first of 6 consecutive free loopback ports, which is $1 if possible.
free_base_port() {
    "$VENV/bin/python" - "$@" <<'PY'
import random, socket, sys

def free(port):
    with socket.socket() as s:
        s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            s.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True

# Stay below 32768: the kernel uses higher ports for outgoing connections.
for base in [*map(int, sys.argv[1:]), *random.sample(range(10000, 32000, 10), 200)]:
    if all(free(base + i) for i in range(6)):
        print(base)
        break
PY
}

# Succeeds if this script has made the cluster in a directory. Every release writes the file `port` first.
is_demo() {
    [ ! -f "$1/.dfs-incomplete" ] || return 0
    [ -f "$1/port" ] && { [ -f "$1/cluster.json" ] || [ -d "$1/node1" ]; }
}

remove_incomplete_cluster() {
    [ -e "$DEMO/.dfs-incomplete" ] || return 0
    say "removing the cluster that an interrupted run left in $DEMO"
    remove_cluster >/dev/null
}

# create_cluster NODES [PREFERRED_PORT]
create_cluster() {
    local name port
    # The demo must never remove a file that it did not create.
    for name in "${CLUSTER_FILES[@]/#/"$DEMO"/}" "$DEMO/port" "$DEMO"/*/{metadata,chunks}/MARKER \
        "$DEMO"/.{cluster.json,map,credential.pem,authority.pem}.* "$DEMO"/log/*.log*; do
        if [[ $name == "$DEMO"/log/* ]] && [ -e "$DEMO/log/node1-metadata.log" ]; then
            continue # the logs of an earlier demo
        fi
        [ ! -e "$name" ] || die "$name exists already: remove it, or set DFS_DEMO_DIR to another directory"
    done
    ! mounted || die "a volume is mounted on $MNT already: unmount it, or set DFS_DEMO_DIR to another directory"
    port=$(free_base_port "${@:2}")
    [ -n "$port" ] || die "cannot find 6 consecutive free ports"
    mkdir -p "$DEMO"
    touch "$DEMO/.dfs-incomplete"
    echo "$port" >"$DEMO/port"
    "$DFS" cluster init --dir "$DEMO" --nodes "$1" --base-port "$port" | sed -n 1p
    rm "$DEMO/.dfs-incomplete"
}

# Succeeds for a cluster from `dfs cluster init` that only the demo has run. `down` leaves it alone.
borrow_unused_cluster() {
    [ ! -e "$DEMO/.dfs-borrowed" ] || return 0
    [ -e "$DEMO/node1/metadata/MARKER" ] && ! compgen -G "$DEMO/log/*.log*" >/dev/null && touch "$DEMO/.dfs-borrowed"
}

# start_cluster NODES [PREFERRED_PORT]
start_cluster() {
    if [ ! -e "$DFS_CLUSTER" ] || ! { is_demo "$DEMO" || borrow_unused_cluster; }; then
        create_cluster "$@"
    fi
    if [ -e "$DEMO/run/mounting" ]; then
        "$DFS" cluster down --dir "$DEMO" || say "the interrupted mount did not end cleanly, trying anyway"
        rm "$DEMO/run/mounting"
    fi
    "$DFS" cluster up --dir "$DEMO"
}

# Checks the kernel's mount table, because `mountpoint` queries the mount itself and would block
# while nodes are down.
mounted() {
    grep -qF -e " ${MNT// /\\040} fuse.dfs " -e " ${MNT// /\\040} fuseblk.dfs " /proc/self/mounts
}

create_volume() {
    "$DFS" volume info "$VOLUME" >/dev/null 2>&1 || "$DFS" volume create "$VOLUME"
}

mount_volume() {
    create_volume
    if ! mounted || ! kill -0 "$(cat "$DEMO/run/mount.pid")" 2>/dev/null; then
        ! mounted || umount -c -l "$MNT" # clears a dead mount whose process was killed
        mkdir -p "$MNT"
        touch "$DEMO/run/mounting"
        "$DFS" mount "$VOLUME" "$MNT" --pid-file "$DEMO/run/mount.pid"
        rm "$DEMO/run/mounting"
    fi
}

# Copies a tree of real source files to the mount and compares the copy with the original.
copy_library() {
    local library parts=(.) excluded
    library=$("$VENV/bin/python" -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')
    excluded=(--exclude=__pycache__ --exclude=site-packages --exclude=dist-packages)
    if [ -n "$SMALL" ]; then
        parts=(json email http xml asyncio)
    fi
    if [ ! -e "$DEMO/copied" ] || [ ! -d "$MNT/python" ]; then
        say "copying $library to $MNT/python"
        rm -f "$DEMO/copied" # left by a run without a mount
        mkdir -p "$MNT/python"
        tar -C "$library" "${excluded[@]}" -cf - "${parts[@]}" | tar -C "$MNT/python" -xf -
        parts_to_compare=("${parts[@]}")
    else
        parts_to_compare=(json) # an earlier run copied and compared everything
    fi
    for part in "${parts_to_compare[@]}"; do
        same_trees "$library/$part" "$MNT/python/$part" "${excluded[@]}" ||
            die "the copy in $MNT/python differs, see above"
    done
    say "$(find "$MNT/python" -type f | wc -l) files are on the mount and match the originals"
}

# Uploads a file, downloads it and compares the two, without using the mount.
put_and_get() {
    [ ! -e "$DEMO/copied" ] || return 0
    local size=1024 name=one-gib
    [ -z "$SMALL" ] || size=4 name=four-mib
    rm -rf "$DEMO/.dfs-transfer/scratch"
    mkdir -p "$DEMO/.dfs-transfer/scratch"
    if [ ! -e "$DEMO/.dfs-transfer/$name" ]; then # uploading the same content again takes no more space
        head -c "${size}M" /dev/urandom >"$DEMO/.dfs-transfer/scratch/random"
        mv "$DEMO/.dfs-transfer/scratch/random" "$DEMO/.dfs-transfer/$name"
    fi
    say "dfs put and dfs get of $size MiB"
    "$DFS" put --force "$DEMO/.dfs-transfer/$name" "$VOLUME:/$name"
    "$DFS" get "$VOLUME:/$name" "$DEMO/.dfs-transfer/scratch/$name"
    cmp "$DEMO/.dfs-transfer/$name" "$DEMO/.dfs-transfer/scratch/$name" || die "the downloaded $name differs from the original"
    say "the downloaded $name matches the original"
    rm -r "$DEMO/.dfs-transfer"
}

up() {
    local state="is mounted on $MNT" list="ls -l $MNT"
    install_dfs
    remove_incomplete_cluster
    if [ -z "$SMALL" ] && [ ! -e "$DFS_CLUSTER" ]; then
        mkdir -p "$DEMO"
        [ "$(df --output=avail -k "$DEMO" | tail -n 1)" -gt $((6 << 20)) ] ||
            die "$DEMO needs 6 GiB of free space; set DFS_DEMO_SMALL=1 to copy only a few MB"
    fi
    start_cluster 3 7400
    if has_fuse; then
        mount_volume
        copy_library
    else
        create_volume
        say "skipping the mount, see below"
        state="is ready, but not mounted" list="dfs ls -l $VOLUME:/"
    fi
    put_and_get
    touch "$DEMO/copied"
    cat <<TEXT

The cluster is running, and the volume "$VOLUME" $state. Try:

    export PATH=$VENV/bin:\$PATH DFS_CLUSTER=$DFS_CLUSTER
    dfs cluster status
    $list
    kill -9 \$(cat $DEMO/run/node2-*.pid)     # kill a node; the volume keeps working
    dfs cluster up node2                     # restart the node; it catches up

To watch the cluster in a browser, run this in a second terminal and open the link that it prints:

    $(printf '%q --cluster %q' "$DFS" "$DEMO") dashboard

To stop the cluster and remove its data: ${DFS_DEMO_DIR:+DFS_DEMO_DIR=$(printf %q "$DEMO") }deploy/quickstart.sh down
TEXT
    [ -z "$NO_FUSE" ] || cat <<TEXT

The demo left out the mount and the copy of files through it, because $NO_FUSE.
Then run deploy/quickstart.sh again.
TEXT
}

# at SITE COMMAND...: runs a command or function on that site's cluster instead of the three-node one.
at() {
    local DEMO="$SITES_DIR/$1"
    local MNT="$DEMO/mnt"
    local -x DFS_CLUSTER="$DEMO/cluster.json"
    "${@:2}"
}

# Every command here can be repeated, also after a run that was interrupted.
start_sites() {
    local site
    for site in "${SITES[@]}"; do
        say "starting the site $site, a cluster of one node"
        at "$site" remove_incomplete_cluster
        ! is_demo "$SITES_DIR/$site" || rm -f "$SITES_DIR/$site/copied"
        at "$site" start_cluster 1 >/dev/null
        if [ "$site" != seoul ] && [ ! -d "$SITES_DIR/$site/mnt" ]; then
            at seoul "$DFS" site add "$VOLUME" "$site" --to "$SITES_DIR/$site" --as seoul
        fi
        at "$site" mount_volume >/dev/null
    done
    at ship "$DFS" site resume "$VOLUME" >/dev/null
}

# Lists a directory at every site.
show_sites() {
    local site
    for site in "${SITES[@]}"; do
        (cd "$SITES_DIR/$site/mnt/$1" && printf '   %-9s' "$site:" && echo "" *)
    done
}

# Waits until the other sites have what this one has written.
wait_for() {
    at "$1" "$DFS" site wait "$VOLUME" --timeout 2m >/dev/null
}

sites() {
    local site run copies number=1
    install_dfs
    require_fuse
    start_sites
    while [ -e "$SITES_DIR/seoul/mnt/run$number" ]; do number=$((number + 1)); done
    run=run$number

    say "seoul writes $run/plan.txt, and all sites get it"
    mkdir "$SITES_DIR/seoul/mnt/$run"
    echo "no plan yet" >"$SITES_DIR/seoul/mnt/$run/plan.txt"
    wait_for seoul
    show_sites "$run"

    say "cutting off ship with \`dfs site pause\`: the network stays up, but ship exchanges no changes"
    at ship "$DFS" site pause "$VOLUME" >/dev/null
    say "every site writes a file of its own, and both ship and seoul change plan.txt"
    for site in "${SITES[@]}"; do
        echo "hello from $site" >"$SITES_DIR/$site/mnt/$run/$site.txt"
    done
    echo "sail east" >"$SITES_DIR/ship/mnt/$run/plan.txt"
    echo "return to port" >"$SITES_DIR/seoul/mnt/$run/plan.txt"
    at virginia "$DFS" site sync "$VOLUME" --timeout 2m >/dev/null
    show_sites "$run"

    say "reconnecting ship with \`dfs site resume\`"
    at ship "$DFS" site resume "$VOLUME" >/dev/null
    wait_for ship
    wait_for seoul
    show_sites "$run"
    for site in virginia ship; do
        same_trees "$SITES_DIR/seoul/mnt" "$SITES_DIR/$site/mnt" || die "$site differs from seoul, see above"
    done
    copies=("$SITES_DIR/seoul/mnt/$run"/plan.txt.conflict-*)
    [ -e "${copies[0]}" ] || die "plan.txt has no conflict copy"
    say "the three trees are equal, and \`dfs conflicts\` shows that both versions of plan.txt are kept"
    at seoul "$DFS" conflicts "$VOLUME" "/$run"
    (cd "$SITES_DIR/seoul/mnt/$run" && grep "" plan.txt*)
    for site in "${SITES[@]}"; do touch "$SITES_DIR/$site/copied"; done
    cat <<TEXT

The sites are running, and each has the volume "$VOLUME" mounted on $SITES_DIR/SITE/mnt. Try:

    export PATH=$VENV/bin:\$PATH DFS_CLUSTER=$SITES_DIR/seoul
    dfs site status $VOLUME
    dfs conflicts $VOLUME /$run/plan.txt --keep ship     # resolves the conflict at all sites

To stop the sites and remove their data: ${DFS_DEMO_DIR:+DFS_DEMO_DIR=$(printf %q "$DEMO") }deploy/quickstart.sh down
TEXT
}

# Succeeds if the logs should be kept: the demo did not finish, or a program failed.
went_wrong() {
    [ -d "$DEMO/log" ] || return 1
    [ ! -e "$DEMO/copied" ] || grep -qE '^(Traceback|error: |dfs [a-z]+: )|^[0-9T:., Z-]+ (ERROR|CRITICAL) ' "$DEMO"/log/*
}

remove_cluster() {
    local marker logs=""
    if [ -d "$DEMO" ] && ! is_demo "$DEMO"; then
        rmdir "$DEMO" 2>/dev/null || say "nothing to stop: $DEMO has no demo cluster, and its files stay"
        return
    fi
    if [ -e "$DFS_CLUSTER" ]; then
        [ -x "$DFS" ] || install_dfs
        if ! "$DFS" cluster down --dir "$DEMO"; then
            logs=keep
            ! pgrep -f -- "--data $DEMO/" >/dev/null || die "some processes are still running, see above: nothing was removed"
        fi
    fi
    while mounted; do # a leftover mount that `cluster down` did not remove
        umount -c -l "$MNT" || die "$MNT cannot be unmounted, see above: its data was not removed"
    done
    if [ ! -d "$DEMO" ]; then
        say "nothing to stop: there is no $DEMO (set DFS_DEMO_DIR to use another directory)"
        return
    fi
    ! went_wrong || logs=keep
    rm -f "$DFS_CLUSTER" # first, because `cluster down` fails on a half-removed cluster
    # Remove only what the demo created: the caller chose the directory, which may hold other files.
    for marker in "$DEMO"/*/{metadata,chunks}/MARKER; do # includes nodes that were added later
        [ ! -e "$marker" ] || rm -rf --one-file-system "${marker%/*/*}"
    done
    rm -rf --one-file-system "${CLUSTER_FILES[@]/#/"$DEMO"/}" "$DEMO/port"
    rm -f "$DEMO"/.{cluster.json,map,credential.pem,authority.pem}.* # from an interrupted `cluster init`
    rmdir "$MNT" 2>/dev/null || true
    rm -f "$DEMO/.dfs-incomplete"
    if [ -n "$logs" ]; then
        say "stopped and removed; something went wrong, so the logs stay in $DEMO/log"
        return
    fi
    rm -f "$DEMO"/log/{*-metadata,*-chunk*,mount*}.log*
    rmdir "$DEMO/log" 2>/dev/null || true
    rmdir "$DEMO" 2>/dev/null || say "left other files in $DEMO"
    say "stopped and removed"
}

down() {
    local site directory
    for directory in "$DEMO" "${SITES[@]/#/"$SITES_DIR"/}"; do # all at once, because the sites belong together
        ! is_demo "$directory" || : >"$directory/.dfs-incomplete" || say "cannot mark $directory, removing it anyway"
    done
    for site in "${SITES[@]}"; do
        [ -d "$SITES_DIR/$site" ] || continue
        say "stopping the site $site"
        at "$site" remove_cluster
        rmdir "$SITES_DIR" 2>/dev/null || true
    done
    remove_cluster
}

case "${1:-up}" in
up | sites | down) "${1:-up}" ;;
-h | --help | help) sed -n '2,9s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" ;;
*)
    echo "usage: ${0##*/} [up|sites|down]" >&2
    exit 2
    ;;
esac
