"""``ReduceLROnPlateau`` gets the mean of the machines' metrics."""

from unittest.mock import Mock

import pytest

from stretto.hooks.script.optimizers.plateaus import PlateauMetrics


@pytest.mark.parametrize(("other", "differs"), [(1.00005, False), (1.0002, True)])
def test_metrics_that_differ_by_more_than_the_schedulers_threshold_withdraw_the_claim(other, differs):
    controller = Mock(training=Mock(is_run_by_trainer=False))
    leader = Mock(gather=lambda _, own: {0: [own], 1: [repr(other)]})
    assert PlateauMetrics(controller, leader).step(lambda _, metric: metric, None, 1.0) == (1.0 + other) / 2
    assert controller.training.note_deviation.called == differs
