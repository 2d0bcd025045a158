import pytest


@pytest.fixture
def accelerate():
    return pytest.importorskip("accelerate.data_loader")
