"""RPC between clients and daemons, and the map, blob and grant clients built on it."""
