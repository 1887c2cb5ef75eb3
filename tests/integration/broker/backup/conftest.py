import pytest

from tests.support.waiting import DEADLINE_S
from tq.broker.backup import continuous


@pytest.fixture(autouse=True)
def patient_stops(monkeypatch):
    """The tests rely on a stopping broker's last upload, which a busy disk can delay."""
    monkeypatch.setattr(continuous, "FINISH_S", DEADLINE_S)
