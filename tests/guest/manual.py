"""Everything that the guest test takes from the manual, with all that it substitutes."""

from tests.guest.quoting import Quote

PACKAGES = Quote("install.md#installing-the-package", "apt-get install", line=True)
INSTALL = Quote("install.md#installing-the-package", "apt-get install")
CREATE_CLUSTER = Quote(
    "install.md#a-cluster-on-three-machines", "10.0.0.1,10.0.0.2", {",10.0.0.2,10.0.0.3": ""}
)
MOUNT_UNIT = Quote("install.md#a-cluster-on-three-machines", "dfs-mount@")

ADD_DISK = Quote("disks.md#adding-disks", "disk add", {" /srv/disk2": ""})
WAIT_FOR_DATA = Quote("disks.md#adding-disks", "cluster wait")
CHECK_COPIES = Quote("disks.md#an-added-disk", "fsck", {"VOLUME": "photos"})

FSTAB = Quote("mounting.md#mounting-at-boot", "/mnt/summer")
MOUNT_BY_HAND = Quote(
    "mounting.md#mounting-and-unmounting", "dfs mount photos /", {"/mnt/photos": "/mnt/by-hand"}
)
RELEASE_MOUNT_POINT = Quote("mounting.md#protected-mount-points", "rmdir", {"photos": "missing"})

START_GATEWAY = Quote("s3.md#systemd", "systemctl enable")
ADD_USER = Quote("s3.md#starting-a-gateway", "user add")
ADD_ACCESS_KEY = Quote("s3.md#starting-a-gateway", "key add")

START_DASHBOARD = Quote("dashboard.md#running-it-as-a-service", "systemctl enable")
LOG_IN = Quote("dashboard.md#running-it-as-a-service", "dashboard login", line=True)

ADD_POLICY = Quote("backup.md#scheduling-backups", "--to /mnt/backup")
RESTORE = Quote("backup.md#restoring-a-backup", "restore photos recovered")

START_MOUNT_SERVICE = Quote("docker.md#using-the-volume-plugin", "systemctl enable")

ROTATE = Quote("security.md#managing-credentials", "dfs cluster credential rotate --force")
STOP_MOUNT_UNITS = Quote("operations.md#shutting-down-machines", "systemctl stop")
UNMOUNT_ALL = Quote("operations.md#shutting-down-machines", "umount -a")

UPGRADE_PACKAGE = Quote("upgrading.md#rolling-upgrade", "pipx install")
RESTART_METADATA = Quote("upgrading.md#rolling-upgrade", "restart dfs-metadata@")
RESTART_CHUNKSERVER = Quote("upgrading.md#rolling-upgrade", "dfs-chunkserver@")
UPGRADE_UNIT_MOUNT = Quote("upgrading.md#rolling-upgrade", "systemctl reload", {"VOLUME": "photos"})
UPGRADE_FSTAB_MOUNT = Quote(
    "upgrading.md#rolling-upgrade", "--upgrade", {"VOLUME MOUNTPOINT": "photos /mnt/photos"}
)
FINISH_UPGRADE = Quote("upgrading.md#rolling-upgrade", "cluster upgrade")
RESTART_SERVICES = Quote("upgrading.md#rolling-upgrade", "restart dfs-s3")

QUICKSTART = Quote("../README.md#install-run-and-test", "# start", line=True)
QUICKSTART_DOWN = Quote("../README.md#install-run-and-test", "# stop", line=True)
