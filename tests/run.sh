#!/usr/bin/env bash
# Sets up .venv and what the tests need from Debian, then runs every check.
#
#   tests/run.sh                         everything, in five lanes side by side
#   tests/run.sh PYTEST ARGUMENTS        e.g. tests/run.sh tests/unit -x: one pytest with these
#
# Mounts speak the kernel's protocol themselves; their tests run on pyfuse3 as well, but for those that
# are marked `kernel_transport`, with the reason.
#
# DFS_KILL_ROUNDS  how often everything is killed at a random moment (default 12; soak: 50)
#
# Exit status 0 only if all of ruff, mypy, import-linter and pytest are content.
set -uo pipefail
ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source=deploy/lib.sh
. "$ROOT/deploy/lib.sh"
cd "$ROOT" || exit 1

failed=()
durations=()

# stage NAME COMMAND...: run it, remember how long it took and whether it failed.
stage() {
    local name=$1 start=$SECONDS
    shift
    say "$name"
    "$@" </dev/null || failed+=("$name")
    durations+=("$(printf '%5d s  %s' $((SECONDS - start)) "$name")")
}

# pytest_in_lanes: three lanes of real clusters, which mostly wait, beside two that compute (unit and
# property; simulations) when those leave them time.  The output of all but one is kept and shown at the end.
pytest_in_lanes() {
    local logs failed=0 lane
    local -A beside
    local pytest=("$BIN/python" -m pytest --durations=15 -o)
    logs=$(mktemp -d) || return
    set -m # a process group for each, to end it as one
    nice "${pytest[@]}" cache_dir=.pytest_cache/models tests \
        --ignore=tests/{unit,property,integration,mount} >"$logs/models" 2>&1 &
    beside[models]=$!
    nice "${pytest[@]}" cache_dir=.pytest_cache/unit tests/unit tests/property >"$logs/unit" 2>&1 &
    beside[unit]=$!
    {
        others=0
        "${pytest[@]}" cache_dir=.pytest_cache/clusters tests/integration -m "not mount" || others=1
        DFS_FUSE_TRANSPORT=pyfuse3 "${pytest[@]}" cache_dir=.pytest_cache/pyfuse3 tests/mount ||
            others=1
        exit "$others"
    } >"$logs/clusters" 2>&1 &
    beside[clusters]=$!
    "${pytest[@]}" cache_dir=.pytest_cache/mount tests/mount >"$logs/mount" 2>&1 &
    beside[mount]=$!
    set +m
    # shellcheck disable=SC2064 # the names are of this function
    trap "for pid in ${beside[*]}; do kill -- -\$pid 2>/dev/null; done; rm -rf '$logs'" EXIT
    "${pytest[@]}" cache_dir=.pytest_cache/integration tests/integration -m mount || failed=1
    for lane in mount clusters unit models; do
        wait "${beside[$lane]}" || failed=1
        say "pytest: $lane"
        cat "$logs/$lane"
    done
    rm -rf "$logs"
    trap - EXIT
    return "$failed"
}

start=$SECONDS
tools=(git rsync sqlite3 tar attr curl iptables ip:iproute2 fio stress-ng)
# An engine to test the volume plugin with, and databases, where their packages do not start a daemon that
# nobody asked for.
[ ! -x /usr/sbin/policy-rc.d ] ||
    tools+=(dockerd:docker.io /usr/lib/postgresql/15/bin/pglogical_create_subscriber:postgresql-15-pglogical)
(setup test "${tools[@]}") || exit 1
require_fuse
durations+=("$(printf '%5d s  %s' $((SECONDS - start)) setup)")
BIN="$VENV/bin"

stage "ruff check" "$BIN/ruff" check .
stage "ruff format" "$BIN/ruff" format --check .
stage "mypy" "$BIN/mypy"
stage "import-linter" "$BIN/lint-imports"
if [ $# -gt 0 ]; then
    stage "pytest" "$BIN/python" -m pytest --durations=15 "$@"
else
    stage "pytest" pytest_in_lanes
fi

printf '\n'
printf '%s\n' "${durations[@]}"
if [ ${#failed[@]} -gt 0 ]; then
    say "FAILED: ${failed[*]}"
    exit 1
fi
say "all checks passed"
