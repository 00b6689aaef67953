"""The key-value store as applications use it: keyspaces, their types, export and import."""
