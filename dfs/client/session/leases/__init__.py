"""Requests, holds and returns the leases under which a session needs no round trips."""
