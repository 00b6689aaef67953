# The first process of a host, in its new namespaces: boot.sh NAME DIRECTORY (see hosts.py).
set -eu
hostname "$1"
cd "$2"
ip link set lo up
echo 1 >/proc/sys/net/ipv4/ip_forward

# A new /sys shows only this host's network devices and cgroups.
umount -l /sys
mount -t sysfs sysfs /sys
mount -t fusectl fusectl /sys/fs/fuse/connections
mount -t tmpfs -o mode=755 cgroup /sys/fs/cgroup
for controllers in $(cut -d: -f2 /proc/self/cgroup); do
    mount --mkdir -t cgroup -o "$controllers" cgroup "/sys/fs/cgroup/${controllers#name=}"
done

mount -t tmpfs -o mode=755 run /run
for path in var/log mnt srv; do
    mkdir -p "$path"
    mount --bind "$path" "/$path"
done

# Kubelet, the images and dfs share this disk. It is a sparse file, which fallocate fills at no cost.
if [ ! -e disk ]; then
    truncate --size=40G disk
    mkfs.ext4 -q -m 0 -E lazy_itable_init,lazy_journal_init disk
fi
mount -o loop,nobarrier,noinit_itable disk /var/lib
if [ -e /etc/resolv.conf ]; then mount --bind /dev/null /etc/resolv.conf; fi

# kubelet changes these settings, which no namespace isolates, so it gets copies.
for setting in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops \
    kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do
    cat "/proc/sys/$setting" >"/run/${setting##*/}"
    mount --bind "/run/${setting##*/}" "/proc/sys/$setting"
done

# Each boot of each host has its own ID, which runc.sh passes on to the containers.
cat /proc/sys/kernel/random/uuid >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id

mount --make-rshared / # as under systemd
echo ready
exec tini -- sleep infinity
