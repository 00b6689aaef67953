"""The parts of the scenario `mounts`: machines, programs, the oracle and the mutants."""
