"""A program works only if it saves work and keeps its recipe. The tallies of its runs, alone and joined, tell that."""

ONE_MACHINE = "one machine"
MOST_WORK = 2 / 3
"""Of the samples that one machine trains alone. Of five images, one of two machines must take three."""


def has_recipe(tally):
    """Not every recorded run has counted steps, and fastai has optimizers that the observer cannot see."""
    return tally.get("steps", 0) > 1


def work(joined):
    """Return the samples of the busier machine; the mean of both machines, if only their sum is recorded."""
    return joined.get("work", joined["trained"] // 2)


def saves_work(alone, joined):
    return work(joined) <= MOST_WORK * alone["trained"]


def shares_steps(alone, joined):
    return saves_work(alone, joined) and has_recipe(alone) and joined["steps"] == alone["steps"]


def division(alone, joined):
    if joined.get("machines") == 1:
        return ONE_MACHINE
    if not saves_work(alone, joined):
        return "nothing"
    return "steps" if shares_steps(alone, joined) else "epochs"


def find_shortfalls(alone, joined):
    """With shared steps, the recipe must be the same. With divided epochs, the recipe must keep its proportions."""
    if not saves_work(alone, joined):
        yield "saves no work"
    elif shares_steps(alone, joined):
        if joined["rates"] != alone["rates"]:
            yield "has other learning rates"
        if joined["checkpoints"] != alone["checkpoints"]:
            yield "saves other checkpoints"
    elif has_recipe(alone):
        before, after = (tally["warm-up"] / tally["steps"] for tally in (alone, joined))
        if abs(after - before) * joined["steps"] > 1:
            yield f"warms up for {after:.0%} of its steps instead of {before:.0%}"
        before, after = (len(tally["checkpoints"]) for tally in (alone, joined))
        if after != before:
            yield f"saves {after} checkpoints instead of {before}"
