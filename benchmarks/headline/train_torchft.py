"""A ``Trainer``, ported to torchft's DiLoCo. The first host runs the lighthouse."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import torch
import torch.distributed as dist
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo
from transformers import Trainer

from benchmarks.headline.settings import Setting

_INTERVAL: Final = 16
_LIGHTHOUSE_PORT: Final = 29510


@contextmanager
def with_diloco(trainer: Trainer, host: int, setting: Setting) -> Iterator[None]:
    hosts = setting.machines
    rate, momentum = setting.outer
    first, own, majority = os.environ["MASTER_ADDR"], os.environ["HOST_ADDR"], hosts // 2 + 1
    lighthouse = None if host else LighthouseServer(f"{own}:{_LIGHTHOUSE_PORT}", majority, join_timeout_ms=10_000)
    start = dist.TCPStore(first, int(os.environ["MASTER_PORT"]), hosts, not host)  # type: ignore[attr-defined]
    store = dist.TCPStore(own, 0, is_master=True, wait_for_workers=False)  # type: ignore[attr-defined]
    trainer.train_dataset = trainer.train_dataset[host::hosts]
    trained = torch.nn.ParameterList(p for p in trainer.model.parameters() if p.requires_grad)
    manager = Manager(
        ProcessGroupGloo(),
        load_state_dict=trained.load_state_dict,
        state_dict=trained.state_dict,
        min_replica_size=majority,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=own,
        store_port=store.port,
        lighthouse_addr=f"http://{first}:{_LIGHTHOUSE_PORT}",
        replica_id=str(host),
        hostname=own,
        init_sync=False,
    )
    outer = torch.optim.SGD(trained, rate, momentum, nesterov=momentum > 0)
    start.set(str(host), "ready")
    start.wait([*map(str, range(hosts))])
    with DiLoCo(
        manager, [trained], trainer.create_optimizer(), outer, _INTERVAL, pin_memory=False, use_bucketization=True
    ):
        yield
    if manager.current_step() != trainer.state.global_step // _INTERVAL:
        raise RuntimeError(f"torchft has committed only {manager.current_step()} exchanges: {manager.errored()}")
    manager.shutdown(wait=False)
    if lighthouse is not None:
        lighthouse.shutdown()
