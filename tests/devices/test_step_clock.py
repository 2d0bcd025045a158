"""The host's clock times the device, because the host stays at most one step ahead of it."""

import threading

import torch
from support.devices import in_fork, standin_only

from stretto.hooks.shared.devices import DeviceLag


@standin_only
@in_fork
def test_the_end_of_a_step_waits_for_the_step_before_and_not_for_its_own():
    from support import standin

    queue, lag = standin.LaunchQueue(), DeviceLag()
    device = torch.ones(1, device="standin").device
    first = queue.pause()
    lag.end_step(device)
    queue.pause()
    host = threading.Thread(target=lag.end_step, args=[device])
    host.start()
    queue.wait_until_blocked(1)
    queue.run_until(first)
    host.join()
    assert not torch.standin.current_stream().query()
