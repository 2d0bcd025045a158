"""``stretto.join()``: makes this process an agent of the run for which the launcher has started it.

The launcher describes the run in environment variables (:mod:`stretto.launch.environment`).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from types import TracebackType

from stretto.agent.agent import Agent
from stretto.agent.components import AgentComponents
from stretto.agent.connect import connect
from stretto.agent.own_device import choose_device, keep_backward_in_this_thread
from stretto.agent.probation import PATIENCE
from stretto.agent.saving.finished_job import JobRecord
from stretto.agent.split_models import load_split_models
from stretto.checkpoint import Keep
from stretto.checkpoint.saver import DEFAULT_INTERVAL, Saver
from stretto.communicator.channel import ProcessChannel
from stretto.core.linux import require_linux
from stretto.core.logging import logger
from stretto.core.words import own_words
from stretto.errors import TurnedAway, UnknownName, UsageError
from stretto.launch.environment import LINKS, ProcessIdentity, read_identity, read_local_rank
from stretto.membership.coordinator_process import CoordinatorHandle, start_coordinator
from stretto.membership.join import COORDINATOR_TIMEOUT, NobodyCame, RunIsOver
from stretto.transport import addresses as network_addresses
from stretto.transport.grpc import check_usable

_joined: dict[tuple[int, str, int | None], Agent] = {}
"""The agents of this process that have not left their runs, by process id, coordinator and rank."""


def join(
    *,
    link: str | None = None,
    replica: str | None = None,
    spread: bool = False,
    gpus: bool = False,
    explicit: bool = False,
    environ: Mapping[str, str] | None = None,
) -> Agent:
    """Join the run, and return the agent of this process.

    This replaces ``init_process_group()``. Without ``stretto run`` or another launcher, the agent trains alone.

    Example:
        ```python
        agent = stretto.join()
        model, optimizer = agent.prepare(model, optimizer)
        ```

    Args:
        link: The transport: ``"tcp"``, ``"shm"`` (shared memory), ``"grpc"``, ``"mpi"``, ``"c10d"``, or
            ``"auto"``. The default is the launcher's ``--link``, or ``"auto"``.
        replica: For models that do not fit into one process: how to split the model, such as ``"tensor=2, pipeline=2"``
            for four processes. The agent starts the other processes, which run the same script.
        spread: With ``replica``: use processes that the launcher has started, perhaps on several machines, instead of
            new ones. Consecutive processes form one agent.
        gpus: With ``replica``: give each process a GPU of its own, as ``agent.device``, if the machine has GPUs.
            Otherwise a split model trains on the CPU.
        explicit: Never read the script's stack, bytecode or heap. The script then uses the agent in a ``with`` block,
            takes its epochs from ``agent.epochs()``, gives every copy of the model to ``prepare()``, and gives
            ``update_bn()`` a plain ``DataLoader``. The page "Hooks and patches" has all rules. Not with ``replica``.
        environ: Environment variables to use instead of ``os.environ``.

    Raises:
        UsageError: The environment variables contradict each other, the link cannot be used here, or this process has
            joined already. With ``gpus``: there are fewer GPUs than processes, or ``replica`` has a pipeline.
        NetworkError: The coordinator or the other agents cannot be reached.
        TurnedAway: All other agents have finished. If the script does not catch it, the process exits with a short
            message.
        SystemExit: With code 0, in a pod of Kubernetes that restarts after the others have finished its job.
    """
    environ = os.environ if environ is None else environ
    if gpus and replica is None:
        raise UsageError("stretto.join(): gpus=True needs replica. An agent of one process gets a GPU without it")
    if spread and replica is None:
        raise UsageError(
            "stretto.join(): spread=True needs replica, which says how the model is split, such as replica='tensor=2'"
        )
    if explicit and replica is not None:
        raise UsageError(
            "stretto.join(): explicit=True is only for agents of one process, since the processes of a split model "
            "read their stacks to report a deadlock: leave explicit or replica out"
        )
    if replica is None:
        agent = join_as_agent(read_identity(environ), link, is_explicit=explicit)
        agent.local_rank = read_local_rank(environ)
        agent.device = choose_device(agent.local_rank, environ)
    else:
        require_linux("stretto.join(replica=...)")
        agent = load_split_models().join(link, replica, environ, spread=spread, gpus=gpus)
    if agent.link != "none" or gpus:
        keep_backward_in_this_thread()
    return agent


def join_once() -> Agent:
    """Return the agent of this process. It joins the run if it has not done so.

    For frameworks, whose scripts create a new trainer for each training or evaluation.
    """
    joined = [agent for (process, *_), agent in _joined.items() if process == os.getpid()]
    return joined[0] if len(joined) == 1 else join()


def join_as_agent(
    identity: ProcessIdentity,
    link: str | None,
    *,
    if_late: Callable[[int | None], Agent] | None = None,
    is_explicit: bool = False,
    may_grow: bool = False,
) -> Agent:
    """Join the run.

    Args:
        if_late: is called with the label of this process instead, if the other agents have already begun.
        may_grow: whether even the only agent of a run needs a communicator, since others may be added.
    """
    _end_quietly_if_late()
    link = link or identity.link or "auto"
    if link not in LINKS:
        raise UnknownName("link", link, LINKS)
    saver = _make_saver(identity)
    is_alone = identity.size == 1 and not (identity.servers or may_grow)
    if is_alone or identity.coordinator is None or identity.secret is None:
        return Agent(components=AgentComponents(None, saver, identity.trace, identity.track, is_explicit=is_explicit))
    require_linux("training with several agents")
    key = os.getpid(), identity.coordinator, identity.rank
    if key in _joined:
        raise UsageError(
            "this process has joined the run already: call stretto.join() once and reuse the agent. To train another "
            "model, call its prepare() and shard() again"
        )
    if link == "grpc":
        check_usable()
    record = _begin_job(identity)
    started: list[CoordinatorHandle] = []
    try:
        options = connect(
            identity,
            link,
            identity.coordinator,
            identity.secret,
            (lambda: started.append(_start_coordinator(identity, saver))) if identity.hosts_coordinator else None,
        )
    except BaseException as e:
        for coordinator in started:
            coordinator.close()
        if isinstance(e, NobodyCame):
            raise TurnedAway(
                f"agent {identity.rank} ends, because {e}. If this is a restart, the other "
                "agents have finished; set STRETTO_CHECKPOINT to resume from the last checkpoint. Otherwise, start "
                "the other agents"
            ) from None
        if not isinstance(e, RunIsOver):
            raise
        words = own_words()
        name = f"this {words.agent}" if identity.rank is None else words.name(identity.rank)
        raise TurnedAway(
            f"{name} ends, because the run is over: all other {words.agents} have finished or stopped"
        ) from None
    if if_late is not None and not options.in_view:
        options.close()
        return if_late(options.participant.label)

    def on_leave() -> None:
        _joined.pop(key, None)
        for coordinator in started:
            coordinator.release()

    components = AgentComponents(ProcessChannel(options), saver, track=options.track, is_explicit=is_explicit)
    if record is not None:
        components.finish_observers.append(record.on_finished)
    patience = identity.patience or PATIENCE
    agent = _joined[key] = Agent(options, on_leave=on_leave, patience=patience, components=components)
    agent.launched_size = identity.size
    agent.prints_summary = identity.prints_summary
    return agent


def _end_quietly_if_late() -> None:
    """Let a script that ends with :class:`TurnedAway` print one line and no traceback: nothing is wrong with it."""
    previous_hook = sys.excepthook
    if getattr(previous_hook, "__module__", "") == __name__:
        return

    def hook(kind: type[BaseException], error: BaseException, at: TracebackType | None) -> None:
        if isinstance(error, TurnedAway):
            logger.warning(str(error))
            sys.exit(TurnedAway.exit_code)
        previous_hook(kind, error, at)

    sys.excepthook = hook


def _begin_job(identity: ProcessIdentity) -> JobRecord | None:
    """Return the record of the job's end; None if the launcher knows that end itself, or there is no place for it."""
    if identity.launcher != "environment" or identity.checkpoint is None:
        return None
    assert identity.secret is not None and identity.rank is not None
    record = JobRecord(identity.checkpoint, identity.secret, identity.size, identity.rank)
    record.begin()
    return record


def _make_saver(identity: ProcessIdentity) -> Saver | None:
    if identity.checkpoint is None:
        return None
    return Saver(identity.checkpoint, identity.checkpoint_every or DEFAULT_INTERVAL, Keep(), logger.info)


def _start_coordinator(identity: ProcessIdentity, saver: Saver | None) -> CoordinatorHandle:
    """Start the coordinator of the run on this machine.

    If the others do not come, they may have finished before this agent was restarted. Then it continues from their last
    checkpoint.
    """
    assert identity.coordinator is not None and identity.secret is not None
    resumes = saver is not None and saver.has_checkpoints()
    if "://" in identity.coordinator:
        return start_coordinator(
            identity.size,
            identity.secret,
            num_servers=identity.servers,
            min_agents=identity.min_agents,
            store=identity.coordinator,
            patience=COORDINATOR_TIMEOUT,
            resumes=resumes,
        )
    addresses = [network_addresses.split(address) for address in identity.coordinator.split(",")]
    host, port = addresses[0]
    return start_coordinator(
        identity.size,
        identity.secret,
        host if host == "127.0.0.1" else "",
        port,
        num_servers=identity.servers,
        min_agents=identity.min_agents,
        spare_ports=[other for name, other in addresses[1:] if name == host],
        patience=COORDINATOR_TIMEOUT,
        resumes=resumes,
    )
