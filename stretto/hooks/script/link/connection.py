"""The connection of a rank to its machine process."""

from __future__ import annotations

import fcntl
import math
import mmap
import os
import signal
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor

from ...encoding import Message, decode, encode
from ...messages import applied_sums
from ...messages.gradients import AppliedSums, ApplySum, Gradients, MeasureSummand, Proceed, Reply, StartSum
from ...messages.leader import Answer, Briefing, Interrupt, Question, TrainingHistory
from ...messages.rounds import (
    CHECKSUMS,
    COMPUTING_SECONDS,
    ENDS_BY_DEFAULT,
    EVALUATION,
    HAS_FALSE_PAST,
    HAS_RAISED,
    HAS_STEPPED,
    HEADER_BYTES,
    HEARTBEAT,
    IS_COPY_WANTED,
    IS_ENDING,
    IS_FETCHING,
    IS_LAST_SAVE,
    IS_SAVE_WANTED,
    IS_UNFINISHED,
    LAST_SAVES,
    STEPS,
    SUM_SECONDS,
    SYNC_STEP,
    TRAINING_PID,
    Arrival,
    Order,
    Proposal,
    Refuse,
    Resume,
)
from ...shared import evaluations
from ...shared.errors import RetryElsewhere, UsageError
from ...shared.logging import logger
from ...shared.torch_internals import count_ranks, find_rank
from .communicator import CommunicatorPort

_Obey: TypeAlias = Callable[[Order, Tensor], Message | None]
_GONE: Final = "stretto: this script ends, because its `stretto join` has ended"


class MachineConnection:
    """A rank's socket and shared memory. They end it with its machine process, since torchrun would not."""

    def __init__(self, address: str, on_news: Callable[[Briefing | TrainingHistory], None] = lambda _: None) -> None:
        self._on_news = on_news
        try:
            with socket.socket(socket.AF_UNIX) as sock:
                sock.settimeout(None)
                sock.connect(f"\0{address}")
                self._memory_file, lifeline = socket.recv_fds(sock, 1, 2)[1]
                self._connection = Connection(sock.detach())
        except (OSError, ValueError):
            raise SystemExit(_GONE) from None
        os.set_inheritable(self._memory_file, False)
        end_with_pipe(lifeline)
        self._header = memoryview(mmap.mmap(self._memory_file, HEADER_BYTES)).cast("q")
        self._memory = torch.empty(0, dtype=torch.uint8, device="cpu")
        self.port: CommunicatorPort | None = None
        self.rank = find_rank()
        self.ranks = count_ranks()
        self._synced_step = 0
        self.is_waiting = False

    def publish_checksum(self, checksum: int) -> None:
        if self.rank < len(CHECKSUMS):
            self._header[CHECKSUMS[self.rank]] = checksum

    def publish_steps(self, steps: int) -> None:
        """Let the machine process see the steps since the last arrival, also after this process has ended."""
        self._header[STEPS] = steps
        self._header[HAS_STEPPED] = 1

    def publish_unfinished(self, is_unfinished: bool) -> None:
        if self.rank == 0:
            self._header[IS_UNFINISHED] = is_unfinished

    @property
    def training_pid(self) -> int:
        return self._header[TRAINING_PID]

    def mark_training(self, pid: int) -> None:
        self._header[HAS_RAISED] = 0
        self._header[TRAINING_PID] = pid

    def end_training(self, *, has_failed: bool) -> None:
        if has_failed:
            self._header[HAS_RAISED] = 1
        else:
            self._header[TRAINING_PID] = 0

    def publish_false_past(self) -> None:
        self._header[HAS_FALSE_PAST] = 1

    def publish_evaluation(self, step: int, loss: float) -> None:
        if self.rank == 0:
            self._header[EVALUATION] = evaluations.pack(step, loss)

    def publish_heartbeat(self) -> None:
        """A rank that waits shows no life. Otherwise its other threads would renew its patience forever."""
        if not self.is_waiting:
            self._header[HEARTBEAT] += 1

    # Saves that signals or the clock ask for

    def wish_for_save(self, *, is_last: bool) -> None:
        if is_last:
            self._header[IS_LAST_SAVE] = 1
        self._header[IS_SAVE_WANTED] = 1

    def is_save_due(self, step: int) -> bool:
        """Call it after each update. No rank can end the next step before rank 0 has taken part in it."""
        is_wanted = self.wants_round
        if self.ranks == 1:
            return is_wanted
        if self.rank == 0 and is_wanted and self._header[SYNC_STEP] < step:
            self._header[SYNC_STEP] = step + 1
        is_due = self._header[SYNC_STEP] == step != self._synced_step
        self._synced_step = step if is_due else self._synced_step
        return is_due

    @property
    def last_saves(self) -> int:
        return self._header[LAST_SAVES]

    @property
    def is_ending(self) -> bool:
        return bool(self._header[IS_ENDING]) or self._connection.closed

    def publish_default_end(self, ends_by_default: bool) -> None:
        self._header[ENDS_BY_DEFAULT] = ends_by_default

    # Sync points

    def wait_for_checkpoints(self) -> None:
        while self._header[IS_FETCHING]:
            self.publish_heartbeat()
            time.sleep(0.05)

    def sync(self, arrival: Arrival, obey: _Obey) -> Resume:
        """Follow the orders of the machine process. All ranks wait here, so none waits in a collective that times out.

        ``obey`` gets each order about tensors, and the shared memory. It may return an answer.
        An exception, such as that of Ctrl-C, leaves orders unanswered. So it ends the connection for good.

        Raises:
            UsageError: the machine process refuses this process.
        """
        if self._connection.closed:
            logger.warning("an exception has interrupted an exchange, so this script trains alone from here on")
            return Resume(None)
        resume = self._converse(arrival, obey)
        assert isinstance(resume, Resume)
        self.publish_checksum(0)  # (an earlier process of the command may have left one)
        return resume

    # All-reduces

    @property
    def is_closed(self) -> bool:
        return self._connection.closed

    @property
    def wants_round(self) -> bool:
        return bool(self._header[IS_SAVE_WANTED] or self._header[IS_COPY_WANTED])

    def publish_sums(self, sums: AppliedSums) -> None:
        applied_sums.write(self._header, sums)

    def map_place(self, start: int, stop: int) -> Tensor:
        return self._map()[start:stop]

    def offer(self, gradients: Gradients) -> Reply:
        """Return the reply of the machine process."""
        reply = None if self._connection.closed else self._converse(gradients, lambda *_: None)
        return reply if isinstance(reply, Reply) else Proceed(is_reduced=False, needs_sync=True)

    def wait_for_communicator(self, computing_seconds: float) -> None:
        """Meanwhile the rank shows that it lives, so that the machines find the member for which it waits."""
        assert self.port is not None
        if self.port.is_gone:
            raise SystemExit(_GONE)
        waited = 0
        self.is_waiting = True
        try:
            while not self.port.wait(1.0):
                waited += 1
                self._header[COMPUTING_SECONDS] = math.ceil(computing_seconds)
                self._header[SUM_SECONDS] = waited
                self._header[HEARTBEAT] += 1
        finally:
            self._header[SUM_SECONDS] = 0
            self.is_waiting = False

    def _replace_port(self, port: CommunicatorPort | None) -> None:
        if self.port is not None:
            self.port.close()
        self.port = port

    def _converse(self, arrival: Message, obey: _Obey) -> object:
        self.is_waiting = True
        try:
            with self.closing_on_error():
                return self._follow_orders(arrival, obey)
        finally:
            self.is_waiting = False

    def propose(self, proposal: Proposal) -> bool:
        """Return whether all ranks make this proposal. If only some came to a sync point, the others would hang."""
        return isinstance(self._ask_once(proposal), Proposal)

    def ask(self, question: Question) -> Answer:
        """A script that is no longer part of the run follows its own wishes."""
        answer = self._ask_once(question)
        return answer if isinstance(answer, Answer) else Answer(actions=question.actions)

    def _ask_once(self, message: Message) -> object:
        with self.closing_on_error():
            return None if self._connection.closed else self._ask(encode(message))

    @contextmanager
    def closing_on_error(self) -> Iterator[None]:
        """A script that catches an exception from inside is no longer in step with the run."""
        try:
            yield
        except RetryElsewhere:
            raise
        except BaseException:
            self._connection.close()
            raise

    def _ask(self, message: bytes) -> Any:
        try:
            self._connection.send_bytes(message)
            return decode(self._connection.recv_bytes())
        except (OSError, EOFError):
            raise SystemExit(_GONE) from None

    def _follow_orders(self, arrival: Message, obey: _Obey) -> object:
        message = encode(arrival)
        while True:
            order: Order = self._ask(message)
            match order:
                case Refuse():
                    raise UsageError(order.reason)
                case Resume() | Proceed() | ApplySum() | MeasureSummand():
                    return order
                case StartSum():
                    if order.plan.sends(self.rank):
                        self._replace_port(CommunicatorPort(self._receive_descriptor()))
                    return order
                case Interrupt():
                    raise RetryElsewhere
                case Briefing() | TrainingHistory():
                    self._on_news(order)
                    answer = None
                case _:
                    answer = obey(order, self._map())
            message = b"" if answer is None else encode(answer)

    def _map(self) -> Tensor:
        """Return the shared memory. It grows when further tensors are trained."""
        size = os.fstat(self._memory_file).st_size
        if size != len(self._memory):
            self._memory = torch.frombuffer(mmap.mmap(self._memory_file, size), dtype=torch.uint8)
        return self._memory

    def _receive_descriptor(self) -> int:
        try:
            with socket.socket(fileno=os.dup(self._connection.fileno())) as sock:
                sock.settimeout(None)
                [file] = socket.recv_fds(sock, 1, 1)[1]
        except (OSError, ValueError):
            raise SystemExit(_GONE) from None
        return file

    def close(self) -> None:
        self._connection.close()
        self._replace_port(None)
        os.close(self._memory_file)


def end_with_pipe(descriptor: int) -> None:
    """Let the kernel kill this process when the other end of this pipe is closed. Nobody may write to the pipe."""
    os.set_inheritable(descriptor, False)
    fcntl.fcntl(descriptor, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_ASYNC)
