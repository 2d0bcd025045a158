"""The secret of ``stretto torchrun`` cannot be read from the script's process group."""

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

from stretto.integrations.ddp.machines import Machine

RANKS = 3


def test_all_ranks_get_the_nonce_of_rank_0_and_it_is_in_no_message():
    barrier, sent, traffic = threading.Barrier(RANKS, timeout=60), {}, []

    def share(rank):
        def gather(value):
            sent[rank] = value
            traffic.append(value)
            barrier.wait()
            found = [sent[other] for other in range(RANKS)]
            barrier.wait()
            return found

        own = SimpleNamespace(rank=rank, gather=gather, broadcast_from_rank_0=lambda value, _: gather(value)[0])
        return Machine._share_nonce(own)

    with ThreadPoolExecutor(RANKS) as pool:
        (nonce,) = set(pool.map(share, range(RANKS)))
    assert len(nonce) == 32 and nonce not in repr(traffic)
