"""The stand-in behaves like a GPU where it says so."""

import copy
import io
import os
import threading

import pytest
import torch
from support.devices import in_fork, standin_only
from torch import nn

DEVICE = "standin"
pytestmark = [standin_only, pytest.mark.proof]


def train(device: str, **options: bool) -> torch.Tensor:
    torch.manual_seed(0)
    layers = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.GELU(), nn.Flatten(), nn.LayerNorm(144), nn.Linear(144, 3)
    net = nn.Sequential(*layers).to(device)
    optimizer, scaler = torch.optim.AdamW(net.parameters(), **options), torch.amp.GradScaler(device)
    for _ in range(3):
        x, y = torch.randn(8, 1, 8, 8).to(device), torch.randint(3, (8,)).to(device)
        scaler.scale(nn.functional.cross_entropy(net(x), y)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert all(type(p) is nn.Parameter and p.device.type == device for p in net.parameters())
    return torch.cat([x.flatten().float().cpu() for x in copy.deepcopy(net).state_dict().values()])


@pytest.mark.parametrize("options", [{"foreach": False}, {"foreach": True}, {"fused": True}])
@in_fork
def test_training_gives_the_bits_of_the_cpu(options: dict[str, bool]) -> None:
    assert torch.equal(train(DEVICE, **options), train("cpu", **options))


@in_fork
def test_moving_a_model_keeps_its_parameters() -> None:
    net = nn.Linear(2, 2)
    weight = net.weight
    net.to(DEVICE)(torch.ones(2, device=DEVICE)).sum().backward()
    assert net.weight is weight and weight.grad.device.type == DEVICE
    assert net.cpu().weight is weight and weight.is_cpu


@in_fork
def test_devices_do_not_mix() -> None:
    x = torch.ones(3, device=DEVICE)
    for other in (torch.ones(3), torch.ones(3, device="standin:1")):
        with pytest.raises(RuntimeError, match="same device"):
            x + other
    with pytest.raises(TypeError, match="numpy"):
        x.numpy()
    assert (x * torch.tensor(2.0))[torch.tensor([0])].tolist() == [2.0]


@in_fork
def test_copies_and_reads_are_counted() -> None:
    from support import standin

    with standin.count() as counts:
        x = torch.ones(10).to(DEVICE)
        x[:5].cpu(), x.sum().item(), torch.equal(x, x)
    assert (counts.bytes["to_device"], counts.bytes["to_host"], counts.calls["read"]) == (40, 20, 2)
    assert counts.calls["wait"] == 4


@in_fork
def test_a_copy_to_pinned_memory_arrives_when_the_host_waits() -> None:
    host = torch.zeros(2).pin_memory()
    host.copy_(torch.ones(2, device=DEVICE), non_blocking=True)
    event = torch.Event(DEVICE)
    event.record()
    assert host.tolist() == [0, 0]
    event.synchronize()
    assert host.tolist() == [1, 1]


@in_fork
def test_pinned_memory_must_stay_until_the_device_has_read_it() -> None:
    host = torch.zeros(2).pin_memory()
    host.to(DEVICE, non_blocking=True)
    host.fill_(1)
    with pytest.raises(RuntimeError, match="was changed"):
        torch.accelerator.synchronize()


@in_fork
def test_hooks_run_in_another_thread() -> None:
    p, threads = nn.Parameter(torch.ones(2, device=DEVICE)), []
    p.register_post_accumulate_grad_hook(lambda _: threads.append(threading.get_ident()))
    p.sum().backward()
    assert threads and threads != [threading.get_ident()]


@in_fork
def test_the_device_has_its_own_generator() -> None:
    cpu, own = torch.get_rng_state(), torch.standin.get_rng_state()
    first = nn.functional.dropout(torch.ones(99, device=DEVICE))
    assert torch.equal(cpu, torch.get_rng_state())
    torch.standin.set_rng_state(own)
    assert torch.equal(first, nn.functional.dropout(torch.ones(99, device=DEVICE)))


@in_fork
def test_saved_tensors_return_to_their_device() -> None:
    torch.save(torch.ones(2, device="standin:1"), file := io.BytesIO())
    file.seek(0)
    assert torch.load(file).device == torch.device("standin:1")


@in_fork
def test_a_forked_process_cannot_use_the_device() -> None:
    x = torch.ones(2, device=DEVICE)
    if (pid := os.fork()) == 0:
        try:
            x.cpu()
        except RuntimeError:
            os._exit(0)
        os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0


@standin_only
@in_fork
def test_a_side_stream_needs_an_event_to_read_what_is_still_queued_and_waits_only_for_that():
    from support import standin

    queue = standin.LaunchQueue()
    side = torch.standin.Stream()
    first = queue.pause()
    x = torch.ones(3, device=DEVICE)
    event = torch.standin.current_stream().record_event()
    queue.pause()
    with torch.standin.stream(side):
        with pytest.raises(RuntimeError, match="has yet to write"):
            x.sum()
        side.wait_event(event)
        total = x.sum()
        assert not side.query()
        queue.run_until(first)
        assert total.item() == 3
    assert not torch.standin.current_stream().query()
