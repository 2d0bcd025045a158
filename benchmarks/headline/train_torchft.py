"""``train.py``, ported to torchft's DiLoCo. The first host runs the lighthouse."""

from __future__ import annotations

import os
from typing import Final

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

from benchmarks.headline.train import BATCH_SIZE, Arguments, set_up, train

_INTERVAL: Final = 16
_OUTER_LR, _OUTER_MOMENTUM = 0.7, 0.6
"""The best of three settings for four machines. The paper's momentum of 0.9 and a plain mean each ended 2% worse."""
_LIGHTHOUSE_PORT: Final = 29510


def main() -> None:
    arguments, first, own = Arguments.parse(), os.environ["MASTER_ADDR"], os.environ["HOST_ADDR"]
    dist.init_process_group("gloo")  # (only so that all hosts begin together)
    rank, hosts = dist.get_rank(), dist.get_world_size()
    majority = hosts // 2 + 1
    lighthouse = None if rank else LighthouseServer(f"{own}:{_LIGHTHOUSE_PORT}", majority, join_timeout_ms=10_000)
    model, optimizer, dataset = set_up(arguments, lr_factor=hosts**0.5)
    loader = DataLoader(dataset, BATCH_SIZE, sampler=DistributedSampler(dataset))
    store = dist.TCPStore(own, 0, is_master=True, wait_for_workers=False)  # type: ignore[attr-defined]
    dist.barrier()
    manager = Manager(
        ProcessGroupGloo(),
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        min_replica_size=majority,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=own,
        store_port=store.port,
        lighthouse_addr=f"http://{first}:{_LIGHTHOUSE_PORT}",
        replica_id=str(rank),
        hostname=own,
        init_sync=False,
    )
    outer = torch.optim.SGD(model.parameters(), _OUTER_LR, _OUTER_MOMENTUM, nesterov=True)
    dist.barrier()
    with DiLoCo(manager, [model], optimizer, outer, _INTERVAL, pin_memory=False, use_bucketization=True):
        train(arguments, model, optimizer, loader)
    if manager.current_step() != len(loader) // _INTERVAL:
        raise RuntimeError(f"torchft has committed only {manager.current_step()} exchanges: {manager.errored()}")
    manager.shutdown(wait=False)
    if lighthouse is not None:
        lighthouse.shutdown()


if __name__ == "__main__":
    main()
