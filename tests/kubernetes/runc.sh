#!/bin/sh
# runc, with the boot ID of the node in each container, whose new /proc would show that of the machine.
set -eu
bind='["mount", "-nc", "--bind", "/run/boot_id", "proc/sys/kernel/random/boot_id"]'
hooks="{\"createContainer\": [{\"path\": \"/bin/mount\", \"args\": $bind}]}"
previous=
for word; do
    if [ "$previous" = --bundle ]; then sed -i "1s|^{|{\"hooks\": $hooks,|" "$word/config.json"; fi
    previous=$word
done
exec runc "$@"
