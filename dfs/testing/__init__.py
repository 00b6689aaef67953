"""The deterministic simulator, with one package for each subsystem; `dfs sim` runs it.

A module named `scenario_NAME` turns a seed into a random schedule of operations and faults, and
returns the invariants that the run violated.  A *mutant* is a variant of the product that breaks
one rule on purpose; it proves that the checks can fail.  *Chosen* is the Paxos term for committed.

Simulated clusters have the configuration that ships.  A scenario starts with `run_scenario`, which
gives a minority of seeds an older format or a single machine (`simulator/configuration.py`).
"""
