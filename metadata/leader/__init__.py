"""The volume leader, which orders a volume's commits and manages its sessions, lease and locks."""
