"""The code in the training process that carries out a strategy.

Each kind of strategy has a synchronizer (:class:`stretto.training.synchronizer.Synchronizer`):

* :mod:`stretto.training.gradients.allreduce` averages gradients in every backward (``allreduce``). Its docstring
  follows one gradient from the backward hook to the optimizer's step.
* :mod:`stretto.training.gradients.delayed` uses the mean one step later (``delayed``).
* :mod:`stretto.training.local.synchronizer` lets agents train locally, and averages pseudo-gradients now
  and then (``local_sgd``, ``diloco``), or with some peers (``gossip_sgd``, ``async_easgd``).
* :mod:`stretto.training.servers.synchronizer` exchanges gradients or pseudo-gradients with parameter
  servers (``bsp``, ``ssp``, ``asp``, ``delayed_nesterov``).

What they exchange lies in flat :mod:`stretto.training.buckets.bucket`. They reach the other agents through the
Protocols in :mod:`stretto.training.interface`, so the simulator and the forecasts run the same code.
"""
