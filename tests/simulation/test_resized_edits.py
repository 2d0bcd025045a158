"""What a script has written into its weights survives a resume with another number of agents."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from script_runs import AGENTS, EPOCHS
from stopped_runs import SavingRun
from support.edited_scripts import first_and_proofs

pytestmark = pytest.mark.slow

LOADED = torch.tensor([0.3, 70.1])
STRATEGIES = [
    "diloco(3)",
    "diloco(3, outer=isotropic)",
    "streaming_diloco(4, 2, 1)",
    "eager_diloco(2)",
    "gossip_sgd(settle=3)",
]


def write_and_stop(s, *, ranks, writes_at, stops_at, has_scheduler=False):
    """These ranks load a parameter, and nobody trains it afterward. The resumed run only notes what it finds."""
    s.agent.prepare(s.model, s.optimizer, *[s.scheduler] * has_scheduler, strategy=s._run.strategy)
    loader, is_resumed = s.shard(epochs=EPOCHS), s.agent.size != AGENTS
    for x in loader:
        if is_resumed and s.agent.rank not in s.files:
            momentum = s.components.state.synchronizer.pseudo_gradients.momentum.get(id(s.model[1]), torch.zeros(1))
            s.files[s.agent.rank] = s.model[1].detach().clone(), bool(momentum.any())
        s.backward(loader.epoch, x)
        if not is_resumed and loader.batches_drawn > writes_at:
            s.model[1].grad = None
        s.step()
        if not is_resumed and loader.batches_drawn == writes_at and s.agent.rank in ranks:
            s.model[1].data.copy_(LOADED)
        if not is_resumed and loader.batches_drawn == stops_at:
            break


def resize(folder, strategy, agents, **options):
    """Return the parameter that each resumed agent starts from, and whether it has momentum."""
    stopped = SavingRun(partial(write_and_stop, **options), strategy, lambda label: str(folder / "run")).run()
    return list(stopped.resume(agents).check(1, 1 + ("streaming" in strategy)).files.values())


@pytest.mark.parametrize("strategy", first_and_proofs(STRATEGIES))
@pytest.mark.parametrize(
    ("writes_at", "stops_at", "agents"), first_and_proofs([(4, 5, 2), (4, 4, 4), (5, 5, 2), (6, 6, 2), (1, 2, 4)])
)
def test_weights_that_all_agents_have_loaded_stay_exactly_without_momentum(
    tmp_path, strategy, writes_at, stops_at, agents
):
    found = resize(tmp_path, strategy, agents, ranks=range(AGENTS), writes_at=writes_at, stops_at=stops_at)
    assert [(weights.tolist(), has_momentum) for weights, has_momentum in found] == [(LOADED.tolist(), False)] * agents


@pytest.mark.proof
@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize(("step", "has_scheduler"), [(5, False), (6, False), (5, True)])
def test_weights_that_one_agent_has_swapped_in_are_not_mixed_into_the_others(tmp_path, strategy, step, has_scheduler):
    options = {"writes_at": step, "stops_at": step, "has_scheduler": has_scheduler}
    swapped, plain = (resize(tmp_path / str(ranks), strategy, 2, ranks=ranks, **options) for ranks in ([0], []))
    tolerance = 1.0 if has_scheduler or "gossip" in strategy else 0.0  # (the mean lacks that agent's part)
    torch.testing.assert_close(swapped[0][0], plain[0][0], rtol=0, atol=tolerance)


class MasterSGD(torch.optim.Optimizer):
    """Keeps master weights in its state or in an attribute, and loads them in float32."""

    def __init__(self, p, place):
        super().__init__([p], {})
        self.p, self.masters = p, {"exact": p.detach().float()} if place == "attribute" else None

    @property
    def _place(self):
        return self.masters or self.state[self.p]

    @torch.no_grad()
    def step(self):
        self.p.copy_(self._place.setdefault("exact", self.p.float()).sub_(self.p.grad))

    def state_dict(self):
        return {**super().state_dict(), "masters": dict(self._place) if self.masters or self.state else {}}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        if state.get("masters"):
            self._place["exact"] = state["masters"]["exact"].clone()


def pull_apart(s, place="state", buffers="mean"):
    """Rank ``r`` adds ``r`` to a weight and to a buffer in each of six steps. A resumed run adds 0 once."""
    model = torch.nn.ParameterList([torch.ones(4, dtype=torch.bfloat16)])
    model.register_buffer("count", torch.zeros(()))
    optimizer = MasterSGD(model[0], place)
    s.agent.prepare(model, optimizer, strategy="local_sgd(4)", buffers=buffers)
    rank = 0 if s.agent.resume() else s.agent.rank
    for _ in range(1 if s.agent.steps else 6):
        model.count += rank
        (-rank * model[0].sum()).backward()
        optimizer.step()
        optimizer.zero_grad()
    s.files[s.agent.rank] = model[0][0].item(), model.count.item()


def after_resize(folder, agents, **options):
    stopped = SavingRun(partial(pull_apart, **options), "local_sgd(4)", lambda label: str(folder / "run")).run()
    return list(stopped.resume(agents).files.values())


@pytest.mark.parametrize(
    ("place", "agents"), first_and_proofs([("state", 2), ("state", 4), ("attribute", 2), ("attribute", 4)])
)
def test_master_weights_follow_a_resize(tmp_path, place, agents):
    assert after_resize(tmp_path, agents, place=place) == [(7.0, 6.0)] * agents


@pytest.mark.proof
def test_buffers_that_are_broadcast_stay_those_of_rank_0(tmp_path):
    assert after_resize(tmp_path, 2, buffers="broadcast") == [(7.0, 0.0)] * 2
