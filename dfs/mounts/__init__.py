"""What a mount process shares with the commands and services that manage it."""
