"""The process and its operating system: logs, threads, signals, mounts and configuration."""
