"""The health checks, with their codes and the advice that goes with them."""
