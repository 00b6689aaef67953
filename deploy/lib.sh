# shellcheck shell=bash
# Shared by deploy/quickstart.sh and tests/run.sh: installs missing dependencies and reports each step.
# Source it after setting ROOT to the checkout. Everything goes to ROOT/.venv, except Debian packages.

VENV="$ROOT/.venv"
INSTALLING="$VENV/.installing" # exists during an installation, and after an interrupted one
PRINT_VERSION='import sys; print(sys.version)'
PRINT_REAL_PATH='import os, sys; print(os.path.realpath(sys.executable))'

say() { printf '== %s\n' "$*"; }
die() {
    printf '%s: %s\n' "${0##*/}" "$*" >&2
    exit 1
}

# Classifies an interpreter. Prints "optimised" for a profile-guided build, which most distributions ship,
# "plain" for other builds, on which dfs needs 6 to 20 % more CPU time, and nothing if it is too old.
# Debian's Python does not report its build options, so it is recognized by its installation schemes.
JUDGE_PYTHON='import sys, sysconfig
if sys.version_info >= (3, 15):
    built = sysconfig.get_config_var("CONFIG_ARGS") or ""
    quick = "--enable-optimizations" in built or "deb_system" in sysconfig.get_scheme_names()
    print("optimised" if quick else "plain")'

# Prints the interpreter for the virtual environment: DFS_PYTHON if set, otherwise the first optimised
# interpreter whose required packages are present or can be installed, otherwise the first usable one.
find_python() {
    local candidate first=""
    if [ -n "${DFS_PYTHON:-}" ]; then
        [ -n "$("$DFS_PYTHON" -c "$JUDGE_PYTHON" 2>/dev/null)" ] ||
            die "DFS_PYTHON=$DFS_PYTHON is not Python 3.15 or newer"
        command -v "$DFS_PYTHON"
        return
    fi
    for candidate in python3.15 python3; do
        case $("$candidate" -c "$JUDGE_PYTHON" 2>/dev/null) in
        optimised)
            if can_install || [ -z "$(missing_for_python "$candidate")" ]; then
                command -v "$candidate"
                return
            fi
            ;;
        plain) ;;
        *) continue ;;
        esac
        first=${first:-$candidate}
    done
    [ -n "$first" ] || die "no Python 3.15 or newer is on PATH: install it as docs/install.md says, or set DFS_PYTHON"
    command -v "$first"
}

# Succeeds if Debian packages can be installed on this machine.
can_install() {
    command -v apt-get >/dev/null && { [ "$(id -u)" -eq 0 ] || command -v sudo >/dev/null; }
}

# install_packages NAME...: install these Debian packages; needs root or sudo.
install_packages() {
    local as_root=()
    [ $# -gt 0 ] || return 0
    say "installing Debian packages: $*"
    if [ "$(id -u)" -ne 0 ]; then
        command -v sudo >/dev/null || die "as root, run: apt-get install $*"
        as_root=(sudo)
    fi
    command -v apt-get >/dev/null || die "apt-get is not available; install these packages manually: $*"
    if [ -n "$(ls -A /var/lib/dpkg/updates)" ]; then # apt-get refuses to run after dpkg was interrupted
        "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive dpkg --configure -a </dev/null >/dev/null ||
            say "dpkg could not finish an earlier installation, trying anyway"
    fi
    "${as_root[@]}" apt-get update -qq </dev/null || say "apt-get update failed, trying anyway"
    "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive \
        apt-get install -y -qq --no-install-recommends "$@" </dev/null >/dev/null ||
        die "could not install: $*"
}

# The functions missing_for_* print Debian packages, one per line. They test whether each feature
# works, not whether a particular package is installed.
missing_for_python() {
    "$1" -c 'import ensurepip, venv' 2>/dev/null || echo python3-venv
}

# pyfuse3 has no wheels, so pip compiles it. Only the tests install it.
missing_for_pyfuse3() {
    "$1" -c 'import os, sys, sysconfig
sys.exit(not os.path.exists(sysconfig.get_path("include") + "/Python.h"))' || echo python3-dev
    command -v gcc >/dev/null || echo gcc
    [ -e /usr/include/stdio.h ] || echo libc6-dev
    command -v pkg-config >/dev/null || echo pkg-config
    pkg-config --exists fuse3 2>/dev/null || echo libfuse3-dev
}

# install_environment PYTHON EXTRAS: create or update ROOT/.venv. It starts afresh if another Python created
# the environment, or after an interruption, because pip can take a half-written package for a complete one.
install_environment() (
    local python=$1 extras=$2 status=0
    trap 'exit 130' INT # pip reports Ctrl-C like any other failure
    if [ -e "$INSTALLING" ] || [ "$("$VENV/bin/python" -c "$PRINT_VERSION" 2>&1)" != "$("$python" -c "$PRINT_VERSION")" ]; then
        rm -rf "${VENV:?}"/{.installed-*,bin,lib,lib64,include,share,pyvenv.cfg}
    fi
    touch "$INSTALLING"
    # pyenv's links lie in a home directory, through which other users cannot reach the interpreter.
    python=$("$python" -c "$PRINT_REAL_PATH")
    "$python" -m venv "$VENV" || die "could not create $VENV"
    "$VENV/bin/python" -m pip install --quiet --disable-pip-version-check \
        --constraint "$ROOT/requirements.lock" --editable "${ROOT}[$extras]" </dev/null || status=$?
    [ "$status" -gt 128 ] || rm "$INSTALLING" # a failed download leaves the environment usable
    [ "$status" -eq 0 ] || die "pip could not install dfs, see above"
)

# setup EXTRAS [COMMAND[:PACKAGE]...]: create ROOT/.venv with dfs and these extras, and install each
# missing command from its Debian package (by default of the same name). Fast if nothing is missing.
setup() {
    local extras=$1 python packages command stamp want
    shift
    python=$(find_python) || exit 1
    packages=$(missing_for_python "$python")
    [[ $extras != test* ]] || packages="$packages $(missing_for_pyfuse3 "$python")"
    for command in "$@"; do
        command -v "${command%:*}" >/dev/null || packages="$packages ${command#*:}"
    done
    # shellcheck disable=SC2086 # words are package names
    install_packages $packages

    mkdir -p "$VENV"
    exec 9>"$VENV/.lock" # concurrent installations would corrupt the environment
    if ! flock -n 9; then
        say "waiting for another installation into $VENV"
        flock -w 900 9 || die "another installation into $VENV is still running after 15 minutes: \`fuser $VENV/.lock\` shows its process"
    fi
    stamp="$VENV/.installed-$extras"
    want=$(cat "$ROOT/pyproject.toml" "$ROOT/requirements.lock" | sha256sum)
    want="$want $ROOT $("$python" -c "$PRINT_VERSION")"
    if [ -e "$INSTALLING" ] || [ ! -x "$VENV/bin/dfs" ] || [ "$(cat "$stamp" 2>/dev/null)" != "$want" ]; then
        say "installing dfs with the extras $extras into $VENV"
        rm -f "$stamp"
        install_environment "$python" "$extras" || exit
        printf '%s\n' "$want" >"$stamp"
    fi
    exec 9>&-
}

# Succeeds if the kernel's FUSE device exists. For root, it loads the module if necessary.
has_fuse_device() {
    [ -e /dev/fuse ] || { [ "$(id -u)" -eq 0 ] && modprobe fuse 2>/dev/null && [ -e /dev/fuse ]; }
}

PROBE_FUSE='from dfs.system.vfs.fuse_support import mount_obstacle
print(mount_obstacle() or "")'

# Succeeds if this process can mount. Otherwise it sets NO_FUSE to the cause and the remedy, which are
# those of `dfs doctor`. Call it after `setup`.
has_fuse() {
    has_fuse_device || true # the probe reports a missing device
    NO_FUSE=$("$VENV/bin/python" -P -c "$PROBE_FUSE") || die "could not test for the right to mount, see above"
    [ -z "$NO_FUSE" ]
}

require_fuse() {
    has_fuse || die "cannot mount, because $NO_FUSE"
}

# same_trees ORIGINAL COPY [DIFF_OPTION...]: compares symbolic links by their target text, because a link
# that points outside the tree, such as libpython's, resolves differently in a copy.
same_trees() {
    diff -r --no-dereference "$@"
}
