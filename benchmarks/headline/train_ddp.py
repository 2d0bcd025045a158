"""``train.py``, ported to DDP. It sends float16, and has √N times the learning rate on N hosts."""

from __future__ import annotations

from datetime import timedelta
from typing import Final

import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from benchmarks.headline.train import BATCH_SIZE, Arguments, set_up, train

_TIMEOUT: Final = timedelta(seconds=45)
"""By default, the ranks would wait half an hour for a lost machine before they fail."""


def main() -> None:
    arguments = Arguments.parse()
    dist.init_process_group("gloo", timeout=_TIMEOUT)
    model, optimizer, dataset = set_up(arguments, lr_factor=dist.get_world_size() ** 0.5)
    wrapped = DistributedDataParallel(model, gradient_as_bucket_view=True)
    wrapped.register_comm_hook(None, fp16_compress_hook)
    train(arguments, wrapped, optimizer, DataLoader(dataset, BATCH_SIZE, sampler=DistributedSampler(dataset)))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
