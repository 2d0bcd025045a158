"""The training step: what happens in the training process between one batch and the next.

Begin with :mod:`stretto.training.step`, which shows a step from top to bottom. It works with:

* :mod:`stretto.training.loops`: where a step begins and who counts it, for each kind of loop.
* :mod:`stretto.training.position`: the step counter, the members, and the place in the data.
* :mod:`stretto.training.state`: the prepared models and optimizers, and their state as a dictionary.
* :mod:`stretto.training.peers`: the other agents, if there are any.
* :mod:`stretto.training.catching_up`: what an agent needs whose script is behind those of the others.

Each kind of strategy has a :class:`~stretto.training.synchronizer.Synchronizer`:

* :mod:`stretto.training.gradients.allreduce` averages gradients in every backward pass (``allreduce``).
* :mod:`stretto.training.gradients.delayed` uses the mean one step later (``delayed``).
* :mod:`stretto.training.local.synchronizer` lets agents train locally. It averages pseudo-gradients now and then
  (``local_sgd``, ``diloco``), or with some peers (``gossip_sgd``, ``async_easgd``).
* :mod:`stretto.training.served` is the base for parameter servers (``bsp``, ``ssp``, ``asp``), which are a feature.

What they exchange lies in flat :mod:`stretto.training.buckets`. Nothing here has a socket, a thread or a clock.
"""
