"""The status reports that RPC replies carry as maps."""
