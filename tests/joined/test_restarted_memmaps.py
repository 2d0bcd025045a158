"""A replay that changes a large memmap once more does not leave it so."""

import pytest
from stopped_jobs import Stop
from stopped_jobs import jobs as jobs
from stopped_jobs import real_pace_jobs as real_pace_jobs
from test_same_training import say_last

pytestmark = [pytest.mark.network, pytest.mark.slow]

SCRIPT = """
    torch.manual_seed(0)
    array = np.memmap("array.bin", "float32", "r+" if os.path.exists("array.bin") else "w+", shape=(500_000,))
    for step, loss in make_steps(nn.Linear(4, 1)):
        {update}
    array.flush()
"""


@pytest.mark.parametrize(
    ("update", "begins_again"), [("array[0] += loss.item()", True), ("array[step] = array[step] or step", False)]
)
def test_a_sum_is_computed_again_and_a_cache_is_not(jobs, update, begins_again):
    training = jobs(source=SCRIPT.format(update=update), has_output=False)
    training.finish(Stop(0.6))
    assert not training.list_differences() and ("begins again" in training.said) == begins_again


@pytest.mark.parametrize("takes_disk", [False, True])
def test_updates_that_a_replay_skips_are_computed_again_only_if_the_file_lacks_them(jobs, takes_disk):
    source = """
        torch.manual_seed(0)
        array = np.memmap("array.bin", "float32", "r+" if os.path.exists("array.bin") else "w+", shape=(500_000,))
        class Counting(nn.Linear):
            def forward(self, x):
                if 10 < step < 20:
                    array[0] += 1
                return super().forward(x)
        step = 0
        for step, _ in make_steps(Counting(4, 1)):
            pass
    """
    training = jobs(source=source)
    training.finish(Stop(0.6, takes_disk=takes_disk))
    assert not training.list_differences() and ("begins again" in training.said) == takes_disk


def test_a_restart_fails_if_it_adds_again_to_a_file_from_before_the_run(jobs):
    training = jobs(source=SCRIPT.format(update="array[0] += 1"), files={"array.bin": "\0" * 2_000_000})
    training.run(Stop(0.6))
    code, said = say_last(training)
    assert code and "repeats its changes to 'array.bin'" in said and "The save is kept" in said
