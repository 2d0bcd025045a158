"""Makes a run that one machine continues the same training. Start with ``resumption``.

The saved run has the weights and the optimizer state, and ``past`` replays what the loop has read. All else that the
script has at the save goes into the run's attachments:

* the generators with which its loaders and their workers go on (``loaders``, ``generators``);
* its files (``saved_files``, and ``files/rewind.py``);
* the models of its finished trainings (``trainings``).

``variables`` finds the attributes of modules and callbacks, and the outer variables of hooks. Those are a part of
``past/loop_state.py``, with any number of machines.
"""
