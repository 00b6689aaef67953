"""Grants, recalls and revokes the leases of a volume."""
