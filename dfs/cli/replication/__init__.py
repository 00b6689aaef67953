"""The commands for backups, mirrors and sites."""
