"""What a client does after losing its session: it applies everything, or counts as crashed."""
