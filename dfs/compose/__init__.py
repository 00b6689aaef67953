"""Orders the shutdown of the containers of the Compose cluster. See README.md."""
