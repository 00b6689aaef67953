"""Programs that write to mounts while the machine goes down, and the check of what they wrote."""

import secrets

MOUNT_TYPES = "fuse.dfs,fuseblk.dfs"


class Writers:
    """Each writer keeps a record of its acknowledged writes on the local disk (`files/writer`)."""

    def __init__(self, guest, fs_types=MOUNT_TYPES):
        self._guest = guest
        self._fs_types = fs_types
        self._records = {}

    def start_service(self, mount, options=""):
        """Start a writer in a unit that declares no order with its mount."""
        self._start(mount, f"systemd-run --quiet writer {{}} {options}")

    def start_in_session(self, mount):
        self._start(mount, "systemd-cat writer {} &")

    def _start(self, mount, command):
        name = f"writer-{secrets.token_hex(4)}"
        file, record = f"{mount}/{name}", f"/root/{name}"
        self._guest.run(f"findmnt -nt {self._fs_types} {mount}")
        self._guest.run(command.format(f"{file} {record}"))
        # The second write begins only when the first one is recorded.
        self._guest.wait_for(f"(($(stat -c %s {record}) > 1 << 20))")
        self._records[file] = record

    def check_saved(self):
        """Every writer could save its state after SIGTERM, and no byte is missing."""
        self._check("ls {record}.saved; cmp {record} {file}")

    def check_acknowledged(self):
        """Every recorded write is there.  One more may have been under way."""
        self._check("test -s {record}; cmp -n $(stat -c %s {record}) {record} {file}")

    def _check(self, script):
        results = {
            file: self._guest.attempt(script.format(file=file, record=record))
            for file, record in self._records.items()
        }
        losses = {file: output for file, (status, output) in results.items() if status}
        assert not losses, (losses, self._guest.run("journalctl --boot=-1 --lines=250"))
