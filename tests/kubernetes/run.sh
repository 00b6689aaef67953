#!/bin/bash
# Runs all acceptance scenarios: run.sh [CLUSTERS_AT_ONCE]. They mostly wait, so the default is 3.
set -euo pipefail
cd "$(dirname "$0")/../.."
LOGS=$(mktemp -d -t dfs-acceptance.XXXXXX)
echo "The transcripts and logs are in $LOGS."

run_cluster() {
    local name=${1##*::} status=0
    name=${name//[^a-zA-Z0-9]/_}
    DFS_LAB=$name .venv/bin/pytest -sv --slow --tb=short --durations=0 --durations-min=10 \
        --basetemp="$LOGS/$name" "$1" >"$LOGS/$name.txt" 2>&1 || status=1
    sed -n '/= slowest durations =/,$p' "$LOGS/$name.txt"
    [ $status = 0 ] || echo "$1 has failed: see $LOGS/$name.txt"
    return $status
}

export LOGS
export -f run_cluster
# Each class, and each test outside a class, has its own cluster.
.venv/bin/pytest --slow --collect-only --verbosity=-1 tests/kubernetes/{procedures,kustomize,block_claims,acceptance}.py |
    grep -o '^[^:]*::[^:]*' | uniq | xargs -r -n 1 -P "${1:-3}" bash -c 'run_cluster "$1"' bash
echo "All scenarios have passed in $SECONDS s."
