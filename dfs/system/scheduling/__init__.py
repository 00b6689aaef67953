"""Schedules tasks and threads, and measures how long they wait for a CPU."""
