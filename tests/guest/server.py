"""What an operator sets up on a server, and checks that each part works."""

import re
import secrets
import shlex

from tests.guest import manual
from tests.guest.writers import MOUNT_TYPES

UNIT_MOUNT = "/mnt/dfs/photos"
FSTAB_MOUNTS = ("/mnt/photos", "/var/lib/postgresql")
HAND_MOUNT = "/mnt/by-hand"
DASHBOARD = "http://127.0.0.1:8480"
CURL = "curl --silent --show-error --fail-with-body --max-time 90"


class Server:
    """A guest whose operator follows the manual of `commit`, by default that of the work tree."""

    def __init__(self, guest, commit=None):
        self.guest = guest
        self._commit = commit

    def follow(self, quote):
        return self.guest.run(quote.text(self._commit))

    def _mount_disk(self, device, path):
        self.guest.run(
            f"mkfs.ext4 -q {device}; mkdir -p {path}\n"
            f"echo UUID=$(blkid -o value -s UUID {device}) {path} ext4 nofail 0 2 >>/etc/fstab\n"
            f"systemctl daemon-reload; mount {path}"
        )

    def create_cluster(self):
        self._mount_disk("/dev/nvme0n2", "/var/lib/dfs/node1")
        self.follow(manual.CREATE_CLUSTER)

    def mount_with_unit(self):
        self.follow(manual.MOUNT_UNIT)
        self.guest.run(
            f"findmnt --types {MOUNT_TYPES} {UNIT_MOUNT}; mkdir summer\n"
            "head -c 6M /dev/urandom | split --bytes=256K - summer/\n"
            f"cp -r summer {UNIT_MOUNT}; sync {UNIT_MOUNT}/summer/*"
        )

    def add_disk(self):
        self._mount_disk("/dev/nvme0n3", "/srv/disk1")
        self.follow(manual.ADD_DISK)
        self.follow(manual.WAIT_FOR_DATA)

    def mount_with_fstab(self):
        self.guest.run(
            f"dfs volume create pgdata; mkdir /mnt/summer {' '.join(FSTAB_MOUNTS)}\n"
            f"echo {shlex.quote(manual.FSTAB.text(self._commit))} >>/etc/fstab\n"
            "systemctl daemon-reload; mount -a"
        )

    def mount_by_hand(self):
        self.guest.run(f"mkdir -p {HAND_MOUNT}")
        self.follow(manual.MOUNT_BY_HAND)

    def start_gateway(self):
        self.guest.run(
            "openssl req -x509 -newkey ed25519 -noenc -subj /CN=guest -days 365"
            " -addext subjectAltName=IP:10.0.0.1 -keyout /etc/dfs/s3.key -out /etc/dfs/s3.crt\n"
            "chown dfs /etc/dfs/s3.key"
        )
        self.follow(manual.START_GATEWAY)
        self.follow(manual.ADD_USER)
        self.guest.run(f"{manual.ADD_ACCESS_KEY.text(self._commit)}\nenv | grep ^AWS_ >alice.env")

    def start_dashboard(self):
        self.follow(manual.START_DASHBOARD)

    def schedule_backups(self):
        self._mount_disk("/dev/nvme0n4", "/mnt/backup")
        self.follow(manual.ADD_POLICY)
        if self.guest.attempt("dfs backup add --help | grep -e --no-timer")[0]:  # COMPAT(0.7)
            self.guest.run("systemctl enable --now dfs-backup.timer")

    def _new_file(self, mount=UNIT_MOUNT):
        """Write and sync a file that contains its own name, and return that name."""
        name = secrets.token_hex(4)
        self.guest.run(
            f"findmnt -nt {MOUNT_TYPES} {mount}; cd {mount}; echo {name} >{name}; sync {name}"
        )
        return name

    def check_mounts(self):
        name = self._new_file()
        assert self.guest.run(f"cat /mnt/photos/{name}") == name
        for mount in FSTAB_MOUNTS:
            self._new_file(mount)
        self.guest.run("diff -r summer /mnt/summer")

    def check_gateway(self):
        name = secrets.token_hex(4)
        self.guest.wait_for(f"{CURL} --cacert /etc/dfs/s3.crt https://10.0.0.1:9000/-/healthz")
        self.guest.run(
            f". ./alice.env; {CURL} --cacert /etc/dfs/s3.crt --aws-sigv4 aws:amz:us-east-1:s3"
            " --user $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY -H x-amz-content-sha256:UNSIGNED-PAYLOAD"
            f" -X PUT --data {name} https://10.0.0.1:9000/photos/{name}"
        )
        assert self.guest.run(f"cat {UNIT_MOUNT}/{name}") == name

    def check_dashboard(self):
        name = self._new_file()
        self.guest.wait_for(f"{CURL} --output /dev/null {DASHBOARD}/login")
        link = re.search(rf"{DASHBOARD}/login#\S+", self.follow(manual.LOG_IN))[0]
        downloaded = self.guest.run(
            f"{CURL} -c cookies -H Origin:{DASHBOARD} --data-urlencode 'token={link}' {DASHBOARD}/login\n"
            f"{CURL} -b cookies '{DASHBOARD}/volumes/photos/download?path=/{name}'"
        )
        assert downloaded == name

    def check_backups(self):
        """The timer makes the next night's backup, which restores a new file."""
        name = self._new_file()
        self.guest.wait_for("! systemctl list-jobs | grep dfs-backup")
        night = self.guest.set_clock("tomorrow 02:04:58")
        self.guest.wait_for(f"journalctl -u dfs-backup --since=@{night} | grep 'made and verified'")
        self.guest.run(manual.RESTORE.text(self._commit).replace("recovered", f"copy-{name}"))
        assert self.guest.run(f"dfs cat copy-{name}:/{name}") == name

    def check_units(self):
        """The boot has ended, no unit has failed, and systemd has dropped none to break a cycle."""
        self.guest.run("timeout 300 systemctl is-system-running --wait || ! systemctl --failed")
        assert "ordering cycle" not in self.guest.run("journalctl -q _PID=1 --priority=warning")

    def rotate_credential(self):
        self.guest.run("cp /etc/dfs/credential.pem revoked.pem")
        self.follow(manual.ROTATE)
        self.guest.wait_for("! DFS_CREDENTIAL=revoked.pem dfs volume list")
        self.guest.run("dfs volume list")

    def check_refuses_writes(self, *mount_points):
        for path in mount_points:
            status, output = self.guest.attempt(f"echo lost >{path}/stray")
            assert status, f"root has written to the local disk at {path}"
            assert "Operation not permitted" in output

    def check_services(self):
        self.check_mounts()
        self.check_gateway()
        self.check_dashboard()

    def check_shutdown(self):
        """The last shutdown needed no timeout, and no process crashed in it."""
        log = self.guest.run("journalctl -q --boot=-1 | sed -n '/System is rebooting/,$p'")
        assert "Stopped dfs-metadata@node1" in log
        assert not re.findall(r".*(?:timed out|gave up|Traceback|starting a new one).*", log)
