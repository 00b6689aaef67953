"""The commands that create, change and configure a cluster."""
