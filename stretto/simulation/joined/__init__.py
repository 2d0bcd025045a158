"""Simulates runs of ``stretto join``: the real protocol and agents, with toy scripts and hosts.

Each step of a toy script marks an element of its own in every tensor. So weights show which steps they contain. With
shared steps, an element stands for the samples that one script has computed of a step.

The checks of docs/details/joined-simulation.md have these tolerances and exceptions:

* The mean of a tensor is not checked if a machine is lost between the tensor's pieces.
* After faults, the tally of divided epochs may include the first two steps of a lost script, and steps that only some
  tensors have.
* The tally of shared steps counts average parts, so it may be two batches too low for each fault. It may be an
  interval too high, because the last update of a lost machine may have arrived.
* The samples are not checked after a script has begun the count of the shared steps anew.
* If all scripts start anew inside a cycle of turns, they may repeat its batches with local steps, or on one machine.
* A resume from the script's own checkpoint inside a cycle may miss some batches without counting them.
* If a script saves inside a cycle, a machine that has had no turn since the last mean keeps its weight in it.
* A batch that all machines compute between their turns counts once.
* A script without a part of a step repeats a batch or two samples, which the simulator does not count.
"""
