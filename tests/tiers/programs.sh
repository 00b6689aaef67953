# shellcheck shell=bash
# Reads programs.txt for tests/run.sh, which has no Python environment yet. Source it after deploy/lib.sh.

# programs_of TIER SOURCE: print "PROGRAM PACKAGE..." for this tier and all tiers before it.
programs_of() {
    local -A rank=([default]=1 [gate]=2 [full]=3 [slow]=4 [all]=5)
    local tier program source packages
    while read -r tier program source packages; do
        if [ "$source" = "$2" ] && [ "${rank[$tier]}" -le "${rank[$1]}" ]; then
            echo "$program $packages"
        fi
    done < <(grep -v '^#' "$ROOT/tests/tiers/programs.txt")
}

is_installed() {
    case $1 in
    /*) compgen -G "$1" ;;
    *) PATH=$PATH:/usr/sbin command -v "$1" ;;
    esac >/dev/null
}

# missing_debian_packages TIER: print one package on each line.
missing_debian_packages() {
    local program package
    {
        programs_of "$1" debian
        [ ! -x /usr/sbin/policy-rc.d ] || programs_of "$1" server
    } | while read -r program package; do
        is_installed "$program" || echo "$package"
    done | sort -u
}

# install_conda_programs TIER: install each program into its own prefix, and link it into .venv/programs.
# A failure does not end the run, because the tests that need the program report it.
install_conda_programs() {
    local program packages
    command -v micromamba >/dev/null || return 0
    mkdir -p "$VENV/programs"
    while read -r program packages; do
        [ ! -x "$VENV/programs/$program" ] || continue
        say "installing $packages into $VENV/$program"
        # shellcheck disable=SC2086 # words are package names
        if micromamba create -q -y -p "$VENV/$program" -c conda-forge $packages </dev/null; then
            ln -sf "../$program/bin/$program" "$VENV/programs/"
        else
            say "$packages could not be installed"
        fi
    done < <(programs_of "$1" conda)
}
