"""The keys of cluster KV entries that commands write, and that daemons decode for the audit log."""

STAGED_CHANGES = b"map/staged"  # `dfs.client.membership`
MUTED_CHECKS = b"health/mutes"  # `dfs.monitor.mutes`
BACKUP_POLICIES = b"backup/"  # a prefix; `dfs.admin.backups.policies`
