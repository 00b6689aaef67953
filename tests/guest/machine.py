"""A virtual machine under software emulation, without a network device."""

import base64
import secrets
import select
import socket
import subprocess
from datetime import UTC, datetime, timedelta

from tests.support.waiting import wait_until

TIMEOUT = 3600  # seconds on the host for a boot, a shutdown or a script that shows no progress
# The options of the second line make emulation cheaper.  With norandmaps, for example, all
# processes share the emulator's translations of their libraries.
KERNEL_OPTIONS = (
    "root=/dev/nvme0n1 rootwait rw console=ttyS0 loglevel=5 panic=-1 "
    "mitigations=off norandmaps init_on_alloc=0 cryptomgr.notests"
)


class Guest:
    """Runs the disks that `image.py` has built in `directory`."""

    def __init__(self, directory, memory_mib=3072):
        self._directory = directory
        self._memory_mib = memory_mib
        self._qemu = None
        self._clock_offset = timedelta()

    def __enter__(self):
        self.boot()
        return self

    def __exit__(self, *_):
        self.cut_power()
        for disk in self._directory.glob("disk?"):
            disk.unlink()

    @property
    def console(self):
        """What the kernel and systemd have printed since the last boot."""
        return (self._directory / "console.log").read_text(errors="replace")

    def boot(self, kernel_options=""):
        """Switch the machine on, and wait until root can log in."""
        command = ["setpriv", "--pdeathsig=KILL", "qemu-system-x86_64", "-nodefaults", "-no-reboot"]
        # With -icount, the clock of a busy guest counts instructions, so a slow host causes no
        # timeouts in it.
        command += ["-accel", "tcg", "-icount", "shift=0", "-cpu", "Westmere"]
        command += ["-m", str(self._memory_mib)]
        command += ["-nic", "none", "-display", "none", "-device", "nvme,serial=disks"]
        for disk in sorted(path.name for path in self._directory.glob("disk?")):
            command += ["-drive", f"file={disk},id={disk},format=raw,if=none,cache=unsafe"]
            command += ["-device", f"nvme-ns,drive={disk}"]
        command += ["-rtc", f"base={datetime.now(UTC) + self._clock_offset:%FT%T}"]
        command += ["-kernel", "kernel", "-append", f"{KERNEL_OPTIONS} {kernel_options}"]
        command += ["-serial", "file:console.log", "-serial", "unix:agent,server=on,wait=off"]
        (self._directory / "console.log").write_text("")
        self._qemu = subprocess.Popen(command, cwd=self._directory, stdin=subprocess.DEVNULL)

        def ready():
            assert self._qemu.poll() is None, f"qemu has exited:\n{self.console}"
            return "guest agent ready" in self.console

        wait_until(ready, TIMEOUT, lambda: f"the boot:\n{self.console}", interval=0.5)

    def reboot(self, kernel_options=""):
        """Run `reboot`, and wait for the next boot."""
        self.run("(sleep 1; reboot) &")
        self._qemu.wait(TIMEOUT)
        assert "reboot: Restarting system" in self.console, self.console
        self.boot(kernel_options)

    def cut_power(self):
        """Stop at once.  All that the guest's kernel has not sent to a disk is lost."""
        self._qemu.kill()
        self._qemu.wait()

    def set_clock(self, when):
        """Set the clock with date(1), also for later boots, and return the new Unix time."""
        now = int(self.run(f"date --set='{when}' +%s"))
        self._clock_offset = datetime.fromtimestamp(now, UTC) - datetime.now(UTC)
        return now

    def attempt(self, script):
        """Run a script as root with `bash -e -o pipefail`, and return its status and output."""
        print(f"$ {script.strip()}", flush=True)
        marker, output = secrets.token_hex(8), ""
        with socket.socket(socket.AF_UNIX) as port:
            port.settimeout(TIMEOUT)
            port.connect(str(self._directory / "agent"))
            port.sendall(b"%s %s\n" % (marker.encode(), base64.b64encode(script.encode())))
            self._wait_for_answer(port, script)
            with port.makefile(errors="replace") as lines:
                for line in lines:
                    text, found, status = line.partition(f"{marker} ")
                    output += text
                    if found:
                        print(output.rstrip(), flush=True)
                        return int(status), output.strip()
        raise AssertionError(f"the guest stopped during {script!r}:\n{self.console}")

    def _wait_for_answer(self, port, script):
        """A long script may take any time on a busy host, if it shows progress on the console."""
        shown = self.console
        while not select.select([port], [], [], TIMEOUT)[0]:
            assert self.console != shown, f"{script!r} hangs:\n{shown}"
            shown = self.console

    def run(self, script):
        """Return the output of a script that must succeed."""
        status, output = self.attempt(script)
        if status:
            self.attempt("journalctl --no-hostname --lines=60")
            raise AssertionError(f"{script!r} exited with {status}:\n{output}")
        return output

    def wait_for(self, command, seconds=120):
        """Repeat a command until it succeeds, for at most `seconds` on the guest's clock."""
        return self.run(
            f"until output=$({{ {command}; }} 2>&1); do\n"
            f'((SECONDS < {seconds})) || {{ echo "$output"; exit 1; }}; sleep 1; done; echo "$output"'
        )
