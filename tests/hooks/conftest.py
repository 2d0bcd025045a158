import pytest


@pytest.fixture
def accelerate():
    module = pytest.importorskip("accelerate.data_loader")
    yield module
    module.GradientState._reset_state()
    module.PartialState._reset_state()
