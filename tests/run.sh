#!/usr/bin/env bash
# Sets up .venv and the Debian packages that a tier of the tests needs, and then runs the tier.
#
#   tests/run.sh                     the default tier: every feature end to end
#   tests/run.sh --gate              what CI runs: also the linters, the simulations, the compatibility tests,
#                                    and a test for each known way to lose data
#   tests/run.sh --full              all tests with fixed seeds
#   tests/run.sh --slow              also soak tests and fresh random seeds (hours)
#   tests/run.sh [TIER] --record [PATH...]    also store the durations of the tier, or of these files in it
#   tests/run.sh [TIER] PYTEST ARGUMENTS      the linters and one pytest run, for example: tests/run.sh tests/unit -x
#
# The exit status is 0 only if all checks pass. .github/CONTRIBUTING.md has the times and the budgets.
set -uo pipefail
ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source=deploy/lib.sh
. "$ROOT/deploy/lib.sh"
cd "$ROOT" || exit 1
BIN="$VENV/bin"

tier=default
case "${1:-}" in
--gate | --full | --slow)
    tier=${1#--}
    shift
    ;;
"" | --record) ;;
*) tier=full ;; # pytest's own default
esac
[[ " $* " != *" --slow "* ]] || tier=slow

# Each entry is a command, or COMMAND:PACKAGE where the Debian package has another name.
tools=(fusermount3:fuse3 git rsync sqlite3 tar attr curl openssl iptables ip:iproute2 fincore:util-linux-extra)
extra=test-quick
if [ "$tier" != default ]; then
    extra="test"
    tools+=(age chromium fio stress-ng)
    # Servers are installed only where a policy keeps their packages from starting daemons.
    if [ -x /usr/sbin/policy-rc.d ]; then
        tools+=(dockerd:docker.io prometheus redis-server)
        tools+=(/usr/lib/postgresql/15/bin/pglogical_create_subscriber:postgresql-15-pglogical)
        [ "$tier" = gate ] || tools+=(mariadbd:mariadb-server etcd:etcd-server etcdctl:etcd-client)
    fi
fi
[ "$tier" != slow ] || tools+=(dbench bonnie++ fs_mark:fsmark postmark qemu-system-x86_64:qemu-system-x86 mmdebstrap faketime)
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
if [ "$tier" = slow ]; then
    from_conda compose docker-compose docker-compose
    from_conda s3-slow-clients aws "awscli>=2"
    from_conda s3-duckdb duckdb duckdb-cli duckdb-extension-httpfs
fi
# Otherwise, each lane would compile the same modules at the same time.
unset PYTHONDONTWRITEBYTECODE
"$BIN/python" -m compileall -q -j 0 dfs metadata chunkserver fuse tests/support || exit 1
say "the set-up took $SECONDS s"

if [ $# -eq 0 ] || [ "$1" = --record ]; then
    exec "$BIN/python" -m tests.tiers.run --tier "$tier" "$@"
fi
status=0
tests/lint.sh || status=1
[ "$tier" = full ] || set -- "--$tier" "$@"
"$BIN/python" -m pytest --durations=10 "$@" </dev/null || status=1
exit "$status"
