"""`--survive`: a supervisor keeps the mount open, and a new process recovers its state."""
