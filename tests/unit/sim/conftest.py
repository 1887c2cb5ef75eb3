from tests.sim.conftest import unregister_virtual_loop  # noqa: F401  an autouse fixture
