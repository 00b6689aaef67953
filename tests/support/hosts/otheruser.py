"""Runs Python as another user of the machine: `python tests/support/hosts/otheruser.py UID SCRIPT ARGUMENT...`

The interpreter and the checkout may be readable only by root, so everything is imported before the
process changes its user.  The script is a file, or `dfs` for the command.
"""

import importlib
import os
import pkgutil
import subprocess
import sys


def command(uid, *args):
    """The command line."""
    return [sys.executable, __file__, str(uid), *map(str, args)]


def start(uid, *args):
    """Start the process with readable output, and return it."""
    return subprocess.Popen(command(uid, *args), stdout=subprocess.PIPE, text=True)


def run(uid, *args, **options):
    """Run it to its end; returns the `CompletedProcess` (text)."""
    return subprocess.run(
        command(uid, *args), capture_output=True, text=True, timeout=60, check=False, **options
    )


def main():
    import dfs.chunks
    import dfs.cli
    import dfs.client
    import dfs.cluster
    import dfs.geo
    import dfs.rpc
    import dfs.volume
    import dfs.wire

    importlib.import_module("encodings.idna")  # getaddrinfo imports this
    packages = (
        dfs.cli,
        dfs.client,
        dfs.geo,
        dfs.rpc,
        dfs.volume,
        dfs.chunks,
        dfs.cluster,
        dfs.wire,
    )
    for package in packages:
        for module in pkgutil.walk_packages(package.__path__, package.__name__ + "."):
            importlib.import_module(module.name)
    uid, script = int(sys.argv[1]), sys.argv[2]
    sys.argv = sys.argv[2:]
    code = None if script == "dfs" else open(script).read()
    os.setgroups([])
    os.setresgid(uid, uid, uid)
    os.setresuid(uid, uid, uid)
    if code is None:
        from dfs.cli.main import main as dfs_main

        dfs_main()
    else:
        exec(compile(code, script, "exec"), {"__name__": "__main__"})


if __name__ == "__main__":
    main()
