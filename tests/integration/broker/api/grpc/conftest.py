import pytest

from tq.broker.api.grpc import server


@pytest.fixture(params=["default", "aio"])
def runtime(request, monkeypatch):
    """Run a test on the runtime for the installed grpcio, and again on the fallback."""
    if request.param == "aio":
        monkeypatch.setattr(server, "CORE_RELEASES", ())


@pytest.fixture
def loop_kind():
    return "grpc"
