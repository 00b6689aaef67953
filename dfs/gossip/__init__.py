"""Failure detection by SWIM with Lifeguard, as a sans-IO state machine."""
