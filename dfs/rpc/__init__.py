"""RPC between clients and daemons: transport, client, server, connection pool and retries."""
