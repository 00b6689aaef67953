"""Listening sockets, and the HTTP server that the services share."""
