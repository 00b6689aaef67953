#!/usr/bin/env bash
# Sets up .venv and the Debian packages that the tests need, then runs the linters and the tests.
#
#   tests/run.sh                     the default tier: every feature end to end (4 to 8 minutes on 2 cores)
#   tests/run.sh --full              also the tests marked `full`; CI runs this (about an hour on slow cores)
#   tests/run.sh --slow              also soak tests and fresh random seeds (hours)
#   tests/run.sh PYTEST ARGUMENTS    one pytest run, for example: tests/run.sh tests/unit -x
#
# The exit status is 0 only if ruff, mypy, import-linter and pytest all pass.
set -uo pipefail
ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source=deploy/lib.sh
. "$ROOT/deploy/lib.sh"
cd "$ROOT" || exit 1
BIN="$VENV/bin"

# The pytest options of the tier, and the tests that run a second time, on the pyfuse3 transport.
case "$*" in
"") tier=(--quick) on_pyfuse3=(--quick tests/mount/test_posix_{files,io}.py -k shared) ;;
--full) tier=() on_pyfuse3=(tests/mount -m "not full or both_transports") ;;
--slow) tier=(--slow) on_pyfuse3=(tests/mount) ;;
*) [ "$1" != --full ] || shift ;;
esac

# Each entry is a command, or COMMAND:PACKAGE where the Debian package has another name.
tools=(fusermount3:fuse3 git rsync sqlite3 tar attr curl openssl iptables ip:iproute2)
extra=test-quick
if [ "${tier[*]:-}" != --quick ]; then
    extra="test"
    tools+=(age chromium fio stress-ng)
    # Docker, PostgreSQL and Prometheus are installed only where a policy keeps their packages from starting daemons.
    [ ! -x /usr/sbin/policy-rc.d ] || tools+=(
        dockerd:docker.io prometheus /usr/lib/postgresql/15/bin/pglogical_create_subscriber:postgresql-15-pglogical
    )
fi
[[ " $* " != *" --slow "* ]] || tools+=(dbench bonnie++ fs_mark:fsmark postmark qemu-system-x86_64:qemu-system-x86 mmdebstrap)
(setup "$extra" "${tools[@]}") || exit 1
require_fuse

# from_conda DIRECTORY PROGRAM PACKAGE...: install what Debian lacks, or has only in an old version.
# Tests that need a missing program are skipped, except in CI.
from_conda() {
    local prefix="$VENV/$1" program=$2
    shift 2
    if [ ! -x "$prefix/bin/$program" ] && command -v micromamba >/dev/null; then
        say "installing $* into $prefix"
        micromamba create -q -y -p "$prefix" -c conda-forge "$@" </dev/null || say "$* could not be installed"
    fi
}
from_conda helm helm "kubernetes-helm=4.2" actionlint
export PATH="$PATH:$VENV/helm/bin"
if [ "$extra" = test ]; then
    from_conda minio minio "minio-server>=2025"
    from_conda s3-clients rclone "rclone>=1.73" "restic>=0.18"
fi
if [[ " $* " == *" --slow "* ]]; then
    from_conda compose docker-compose docker-compose
    from_conda s3-slow-clients aws "awscli>=2"
    from_conda s3-duckdb duckdb duckdb-cli duckdb-extension-httpfs
fi
# Otherwise, each lane would compile the same modules at the same time.
unset PYTHONDONTWRITEBYTECODE
"$BIN/python" -m compileall -q -j 0 dfs metadata chunkserver fuse tests/support || exit 1
summary=("$(printf '%5d s  setup' "$SECONDS")")

linters() {
    local status=0
    "$BIN/ruff" check . || status=1
    "$BIN/ruff" format --check . || status=1
    "$BIN/mypy" || status=1
    "$BIN/lint-imports" || status=1
    return "$status"
}

logs=$(mktemp -d) || exit 1
declare -A lanes # process ID -> name, for the lanes that still run
failed=()

stop_lanes() {
    local pid
    for pid in "${!lanes[@]}"; do
        kill -INT -- "-$pid" 2>/dev/null # pytest then removes its clusters and mounts
    done
    wait
    rm -rf "$logs"
}
trap stop_lanes EXIT

# lane NAME COMMAND...: start a command in the background, in a process group of its own.
lane() {
    local name=$1
    shift
    say "started: $name"
    set -m
    "$@" </dev/null >"$logs/$name" 2>&1 &
    lanes[$!]=$name
    set +m
}

# A test that creates a mount namespace copies all mounts and keeps them alive.  Each lane therefore
# gets a namespace of its own, so that its mounts end when it unmounts them.
isolated=()
[ "$(id -u)" -ne 0 ] || isolated=(unshare --mount)

# tests NAME PYTEST_ARGUMENTS...: start a lane that runs pytest.
tests() {
    local name=$1
    shift
    lane "$name" "${isolated[@]}" "${priority[@]}" "$BIN/python" -m pytest --durations=10 \
        -o "cache_dir=.pytest_cache/$name" "$@"
}

# wait_for_lanes COUNT: wait until at most COUNT lanes run, and print the output of those that end.
wait_for_lanes() {
    local pid name status
    while [ ${#lanes[@]} -gt "$1" ]; do
        sleep 1
        for pid in "${!lanes[@]}"; do
            kill -0 "$pid" 2>/dev/null && continue
            wait "$pid"
            status=$?
            name=${lanes[$pid]}
            unset "lanes[$pid]"
            [ "$status" -eq 0 ] || failed+=("$name")
            say "$name ended with status $status"
            cat "$logs/$name"
            summary+=("$(printf '%5d s  %s' "$SECONDS" "$name")")
        done
    done
}

if [ -v on_pyfuse3 ]; then
    # Tests on real clusters spend much of their time waiting, so four such lanes run side by side.
    # The four lanes that mostly compute have a somewhat lower priority.
    priority=(nice -n 3)
    tests unit-1 "${tier[@]}" tests/unit/{admin,chunkserver,cli,client}
    tests unit-2 "${tier[@]}" tests/unit --ignore=tests/unit/{admin,chunkserver,cli,client}
    tests models-1 "${tier[@]}" tests/sim/test_[m-z]*.py
    tests models-2 "${tier[@]}" tests --ignore=tests/{unit,integration,manual,mount} \
        --ignore-glob='*/sim/test_[m-z]*.py'
    priority=()
    tests mount "${tier[@]}" tests/mount
    tests integration-1 "${tier[@]}" tests/integration/cluster
    tests integration-2 "${tier[@]}" tests/integration/{volumes,releases}
    tests integration-3 "${tier[@]}" tests/integration --ignore=tests/integration/{cluster,volumes,releases}
    lane linters linters
    wait_for_lanes 7
    DFS_FUSE_TRANSPORT=pyfuse3 tests pyfuse3 "${on_pyfuse3[@]}"
    wait_for_lanes 7
    tests manual "${tier[@]}" tests/manual
    wait_for_lanes 0
else
    linters || failed+=(linters)
    "$BIN/python" -m pytest --durations=10 "$@" </dev/null || failed+=(pytest)
fi

# A CI service may keep only the end of the output, so the errors and the failed tests are repeated there.
for name in "${failed[@]}"; do
    [ ! -f "$logs/$name" ] || grep -aE '^(E  |FAILED |ERROR[ :]|INTERNALERROR>|\S+\.py:[0-9]+: )' "$logs/$name" | cut -c -300 | tail -n 30
done
printf '\nFinished after:\n'
printf '%s\n' "${summary[@]}"
if [ ${#failed[@]} -gt 0 ]; then
    say "FAILED: ${failed[*]}"
    exit 1
fi
say "all checks passed in $SECONDS s"
