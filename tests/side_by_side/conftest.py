import pytest

from tests.releases import PREVIOUS_COMMIT
from tests.side_by_side.upgrade import install_release


@pytest.fixture(scope="session")
def previous_python(tmp_path_factory):
    """The interpreter of the previous release."""
    return install_release(PREVIOUS_COMMIT, tmp_path_factory.mktemp(PREVIOUS_COMMIT))
