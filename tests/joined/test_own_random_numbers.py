"""One machine draws the script's own random numbers, whatever draws them, and whenever it is stopped."""

import pytest
from stopped_jobs import Stop
from stopped_jobs import jobs as jobs
from stopped_jobs import real_pace_jobs as real_pace_jobs

pytestmark = [pytest.mark.network, pytest.mark.slow]
AGAIN = "begins again"
DATA = [
    {"loader": "endless", "workers": 2, "augments": "numpy"},
    {"loader": "endless", "augments": "torch", "own_generator": True},
    {"loader": "sampler", "augments": "random"},
    {"loader": "lazy sampler", "shuffles_with": "torch", "workers": 2, "persists": True},
    {"loader": "shuffles in place", "augments": "random"},
    {"loader": "shuffles in place", "shuffles_with": "torch", "loop": "by hand"},
    {"loader": "stream", "shuffles_with": "torch"},
    {"loader": "stream", "workers": 2, "persists": True},
    {"loader": "thread", "augments": "nested generator"},
    {"loader": "thread", "augments": "random"},
    {"augments": "nested generator"},
    {"augments": "global generator"},
    {"loop": "lightning", "loader": "lazy sampler", "shuffles_with": "torch", "workers": 2},
    {"loop": "lightning", "loader": "stream", "shuffles_with": "torch"},
    {"loop": "lightning", "loader": "endless", "workers": 2},
    {"loop": "lightning", "augments": "nested generator", "workers": 2, "persists": True},
    {"loop": "lightning", "augments": "nested generator"},
    {"loop": "trainer", "loader": "stream", "shuffles_with": "torch"},
    {"loop": "trainer", "augments": "global generator"},
    {"has_fork_server": True, "workers": 2, "augments": "torch", "loader": "sampler"},
]


@pytest.mark.sampled(3, among="loader=endless, workers|in place|nested")
@pytest.mark.parametrize("changes", DATA, ids=lambda changes: ", ".join(f"{k}={x}" for k, x in changes.items()))
def test_a_script_that_is_stopped_inside_two_epochs_goes_on_with_its_own_batches(jobs, changes):
    training = jobs(habits=("dropout",), epochs=5, **changes)
    training.finish(Stop(0.5), Stop(0.72, "power cut"))
    assert not training.list_differences() and training.claims_match and AGAIN not in training.said


LOOP = """
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 4), nn.Dropout(), nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())
for epoch in range(4):
    for x in make_batches():
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        pass_moment()
torch.save([model.state_dict(), torch.initial_seed(), random.random()], "out/model.pt")
"""
LOADER = """
from torch.utils.data import DataLoader
random.seed(0)
rows = torch.randn(80, 4, generator=torch.Generator().manual_seed(0))
class Rows:
    calls = 0
    def __len__(self):
        return len(rows)
    def __getitem__(self, index):
        return rows[index] + noise(self)
class Order:
    def __len__(self):
        return len(list(iter(self)))
    def __iter__(self):
        yield from shuffle(range(len(rows)), len(rows))
noise, shuffle, workers = lambda _: 0, random.sample, 0
{}
data = Rows()
data.calls = 0
make_batches = lambda: DataLoader(data, 4, sampler=Order(), num_workers=workers)
"""
COUNTS = "def noise(data):\n    data.calls += 1\n    return data.calls / 100"
MAKES_GENERATOR = """def noise(data):
    data.generator = getattr(data, "generator", None) or random.Random(3)
    return data.generator.random()"""
MOSAIC = """def noise(data):
    data.recent = [*getattr(data, "recent", [])[-7:], random.random()]
    return sum(data.recent) / 100"""


def test_a_dataset_that_remembers_its_latest_samples_forgets_those_of_the_probe(jobs):
    training = jobs(source=LOADER.format(MOSAIC) + LOOP)
    training.finish(Stop(0.6))
    assert not training.list_differences()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("habit", ["", COUNTS, MAKES_GENERATOR], ids=["len() shuffles", "counter", "late generator"])
def test_what_stretto_reads_for_itself_leaves_no_trace(jobs, habit):
    training = jobs(source=LOADER.format(habit) + LOOP)
    training.finish(Stop(0.6))
    assert not training.list_differences() and AGAIN not in training.said


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "habit",
    [
        "noise = lambda _: random.SystemRandom().random()",
        "noise, workers = lambda _: np.random.default_rng().random(), 1",
        "shuffle = random.Random().sample",
    ],
)
def test_samples_that_are_random_on_purpose_cause_no_new_start(jobs, habit):
    training = jobs(source=LOADER.format(habit) + LOOP)
    training.finish(Stop(0.6))
    assert "replays its" in training.said and AGAIN not in training.said


def test_a_dataset_whose_state_the_probe_has_missed_is_trained_again(jobs):
    habit = "calls = iter(range(9999))\nnoise = lambda _: max(0, epoch - 1) and next(calls) / 100"
    training = jobs(source=LOADER.format(f"epoch = 0\n{habit}") + LOOP)
    training.finish(Stop(0.9))
    assert "its loader yields other batches" in training.said and not training.list_differences()


BY_HAND = """
random.seed(0)
rows = torch.randn(80, 4, generator=torch.Generator().manual_seed(0))
def make_batches():
    for x in rows[torch.randperm(80)].split(4):
        yield x + torch.rand(random.randint(1, 500)).mean()
"""
IN_PLACE = """
order = list(range(80))
def shuffle(*_):
    order[:] = [order[at] for at in torch.randperm(80)]
    return order
Order.__len__ = lambda _: 80
"""


@pytest.mark.sampled(2)
@pytest.mark.parametrize("source", [BY_HAND, LOADER.format(IN_PLACE)], ids=["by hand", "sampler"])
@pytest.mark.parametrize("has_room", [True, False])
def test_an_order_is_restored_while_its_draws_have_room_and_else_trained_again(jobs, monkeypatch, source, has_room):
    if not has_room:
        monkeypatch.setattr("stretto.hooks.data.draws.MAX_STRETCHES", 2)
    training = jobs(source=source + LOOP)
    training.finish(Stop(0.9))
    assert not training.list_differences() and (AGAIN not in training.said) == has_room
