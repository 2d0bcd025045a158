"""``stretto join``: links unchanged single-machine trainings at their optimizers."""
