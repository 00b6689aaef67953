"""Checks a volume's items and tree, and plans the repair of damage."""
