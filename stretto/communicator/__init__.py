"""The communicator: a process beside each training process that owns its connections and runs its exchanges.

Python code in the training process (decoding, tokenizing, an environment) holds the interpreter's lock, so a thread for
communication would often have to wait. Therefore :class:`Communicator` forks a process at the start. Both map the
memory that holds the gradients. For each bucket the training process sends one request over a socket pair ("bucket 3 of
step 12 is at this location") and reads one response. Meanwhile the communicator runs the exchange as a coroutine over
its connections, at the same time as others.

When the training process ends, for whatever reason, the socket pair closes. The communicator then tells the other
agents, and ends too. If all agents share memory, averages need no requests: see
:mod:`stretto.communicator.shared_memory_path`.
"""

from stretto.communicator.client import Communicator
from stretto.communicator.options import CommunicatorOptions

__all__ = ["Communicator", "CommunicatorOptions"]
