"""Training on messages as they arrive: data without an end, such as clicks, measurements or log lines.

Import it as ``stretto.streams``; :mod:`stretto.data` leaves it out, since reading takes a thread.

The first agent reads the source, in a thread (:mod:`~stretto.streams.reader`), and sends what has arrived to all
agents, with the position in the source after it (:mod:`~stretto.streams.intake`). Each agent makes samples of a
part of these messages (:mod:`~stretto.streams.findings`). When all know which messages are malformed or repeated,
they leave these out (:mod:`~stretto.streams.screening`) and number the others
(:mod:`~stretto.streams.buffer`). From there on they are samples like those of any other stream: the ledger
divides them among the agents, and records which are trained (:mod:`~stretto.streams.shard`). Messages that all
agents have, and that are not trained, are part of the training state. So if the first agent dies, the next one
continues to read where the last sent messages end.
"""

from stretto.streams.loader import MessageLoader
from stretto.streams.screening import MessageCounts
from stretto.streams.source import MessageSource, Start

__all__ = ["MessageCounts", "MessageLoader", "MessageSource", "Start"]
