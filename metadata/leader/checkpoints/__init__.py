"""Turns a volume's journal into trees, and trims the journal afterwards."""
