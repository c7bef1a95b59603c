import pytest

from tests.support.nvmeof import nvme_rig


@pytest.fixture(autouse=True)
def _close_targets():
    yield
    nvme_rig.close_all()
