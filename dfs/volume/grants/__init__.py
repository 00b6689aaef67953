"""The leases, locks, evictions and fences that decide what a client may do."""
