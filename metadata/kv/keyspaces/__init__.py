"""The catalog of keyspaces, and their types, expiry and ranges."""
