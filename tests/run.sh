#!/usr/bin/env bash
# Sets up .venv and the programs that a tier of the tests needs, and then runs the tier.
#
#   tests/run.sh                     the default tier: every feature end to end
#   tests/run.sh --gate              what CI runs: also the linters, the simulations, the compatibility tests,
#                                    and a test for each known way to lose data
#   tests/run.sh --full              also the expensive tests and the mutants
#   tests/run.sh --slow              also the soak test, the guest and the other slow tests (hours)
#   tests/run.sh --all               also the Kubernetes lab
#   tests/run.sh [TIER] --stale MINUTES [PATH...]   what has not passed on this tree, oldest pass first (default: --all)
#   tests/run.sh [TIER] --shard K/N                 one of N shards of the tier
#   tests/run.sh [TIER] --record [PATH...]          also store the durations of the tier, or of these files in it
#   tests/run.sh --sweep MINUTES [PYTEST ARGUMENTS] the simulations and property tests with fresh seeds
#   tests/run.sh --coverage [PATH...]               the branch coverage of the core in the gate's tests
#   tests/run.sh [TIER] PYTEST ARGUMENTS            the linters and one pytest run, for example: tests/run.sh tests/unit -x
#
# Without the right to mount, the default tier runs the tests that need no mount. The other tiers refuse to start.
# The exit status is 0 only if all checks pass. It is 3 if none has failed, but some have yet to pass on this tree.
# .github/CONTRIBUTING.md has the times and the budgets.
set -uo pipefail
ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source=deploy/lib.sh
. "$ROOT/deploy/lib.sh"
# shellcheck source=tests/tiers/programs.sh
. "$ROOT/tests/tiers/programs.sh"
cd "$ROOT" || exit 1
BIN="$VENV/bin"

tier=
action=pytest
arguments=()
for argument in "$@"; do
    case ${argument%%=*} in
    --gate | --full | --slow | --all)
        [ -z "$tier" ] || die "--$tier and $argument are two tiers: give only one"
        tier=${argument#--}
        continue
        ;;
    --coverage)
        action=coverage
        continue
        ;;
    --sweep) action=sweep ;;
    --stale) action=stale ;;
    --record | --shard) [ "$action" = stale ] || action=lanes ;;
    esac
    arguments+=("$argument")
done
mounts=required
case $#,$tier,$action in
0,*) tier=default mounts=optional ;;
*,,lanes) tier=default ;; # It needs the mounts, because skipped tests would be recorded as free.
*,,stale) tier=all ;;
*,,coverage | *,,sweep) tier=gate mounts=optional ;;
*,,pytest) tier=full mounts=optional ;; # pytest's own default
esac
set -- "${arguments[@]}"
if [ "$action" = pytest ] && [ $# -eq 0 ]; then
    action=lanes
fi
[ "$tier,$action" != all,pytest ] || die "--all takes no arguments of pytest: run tests/run.sh --stale MINUTES PATH"

# A report runs no test, so any environment that has pytest will do.
if [[ " $* " == *" --stale"[\ =]"0 "* ]] && [ -x "$BIN/pytest" ]; then
    exec "$BIN/python" -m tests.tiers.run --tier "$tier" "$@"
fi
if [ "$mounts" = required ] && [ "$(id -u)" -ne 0 ]; then
    die "this run needs root for its mounts: run it as root, or run tests/run.sh without arguments"
fi
python=$(find_python) || exit 1
mapfile -t packages < <(missing_debian_packages "$tier"; missing_for_pyfuse3 "$python")
if ! (install_packages "${packages[@]}"); then
    [ "$tier" = default ] || exit 1
    say "leaving out the tests that need these packages"
fi
if [ "$tier" != default ]; then
    extra="test"
elif [ -z "$(missing_for_pyfuse3 "$python")" ]; then
    extra=test-quick
else
    extra=unprivileged-test
fi
(setup "$extra") || exit 1
if ! has_fuse; then
    [ "$mounts" = optional ] || require_fuse
    say "leaving out the tests that mount, because $NO_FUSE"
fi
install_conda_programs "$tier"
# Otherwise, each lane would compile the same modules at the same time.
unset PYTHONDONTWRITEBYTECODE
"$BIN/python" -m compileall -q -j 0 dfs metadata chunkserver fuse tests/support || exit 1
say "the set-up took $SECONDS s"

if [ "$action" = sweep ]; then
    exec "$BIN/python" -m pytest -q -o console_output_style=classic "$@" </dev/null
fi
if [ "$action" = lanes ] || [ "$action" = stale ]; then
    # These could leave out or shorten tests of the tier.
    unset PYTEST_ADDOPTS DFS_FUSE_TRANSPORT DFS_GUEST_TESTS DFS_{CRASH,KILL}_ROUNDS "${!DFS_PG_@}" "${!DFS_SOAK_@}"
    exec "$BIN/python" -m tests.tiers.run --tier "$tier" "$@"
fi
status=0
if [ "$action" = coverage ]; then
    [ $# -gt 0 ] || set -- tests/unit tests/property tests/sim # These run the core inside pytest's process.
    "$BIN/coverage" run -m pytest -q --gate "$@" </dev/null || status=1
    "$BIN/coverage" html || status=1
    "$BIN/coverage" report || status=1
    exit "$status"
fi
tests/lint.sh || status=1
[ "$tier" = full ] || set -- "--$tier" "$@"
"$BIN/python" -m pytest --durations=10 "$@" </dev/null || status=1
exit "$status"
