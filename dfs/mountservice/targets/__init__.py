"""What the machine keeps of each mount point: processes, files and dead mounts."""
