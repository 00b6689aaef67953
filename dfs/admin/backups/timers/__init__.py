"""What starts `dfs backup run` regularly.

`dfs backup add` starts a timer on its own machine, because only that machine is known to have the
target. The policy's key `machine` names it. A runner elsewhere skips the policy if it lacks the
target, so that machines with different targets do not fail each other's policies. The named machine
always tries, and so reports a missing disk.
"""
