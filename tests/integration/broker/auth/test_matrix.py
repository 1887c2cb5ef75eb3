"""Every request on every API, with no key, an invalid key and each permission."""

import pytest

from tests.integration.broker.auth.api_clients import (
    APIS,
    Recorder,
    RequestType,
    server_parts,
)
from tests.integration.broker.auth.keyring import key, keyring
from tests.support.samples import SAMPLES
from tq.broker.auth.permissions import PERMISSION_OF, Permission, denial, principal
from tq.messages import DeclareSchedules, GetHealth, Ping

WITHOUT_A_KEY = {"rest": frozenset({Ping, GetHealth})}
"""Requests that an API serves without a valid key, for load balancers."""

NO_KEY, WRONG_KEY = None, "not-a-key"
HOLDERS: dict[str, str | None] = {
    "no key": NO_KEY,
    "a wrong key": WRONG_KEY,
    **{str(permission): f"token-of-{permission}" for permission in Permission},
}
CASES = [
    pytest.param(name, request_type, id=f"{name}-{request_type.__name__}")
    for name, api in APIS.items()
    for request_type in sorted(api.offers, key=lambda request_type: request_type.__name__)
]


def test_samples_match_the_brokers_permission_table() -> None:
    assert {request_type: sample.permission for request_type, sample in SAMPLES.items()} == PERMISSION_OF


@pytest.mark.parametrize(("name", "request_type"), CASES)
async def test_request_requires_exactly_its_permission(name: str, request_type: RequestType) -> None:
    keys = [key(permission, f"token-of-{permission}", [permission]) for permission in Permission]
    recorder, found = Recorder(), dict[str, str]()
    async with APIS[name].open(server_parts(keyring(*keys), recorder)) as client:
        for holder, token in HOLDERS.items():
            recorder.seen.clear()
            code = await client.send(request_type, token)
            is_refused = code in ("AUTHENTICATION_FAILED", "PERMISSION_DENIED")
            assert not (is_refused and recorder.seen), f"{holder} was refused, and got through"
            found[holder] = code if is_refused else "passes"

    assert found == {holder: expected(name, request_type, holder) for holder in HOLDERS}


def expected(name: str, request_type: RequestType, holder: str) -> str:
    if holder in ("no key", "a wrong key"):
        return "passes" if request_type in WITHOUT_A_KEY.get(name, ()) else "AUTHENTICATION_FAILED"
    if request_type is DeclareSchedules and holder != "admin":
        return "PERMISSION_DENIED"  # it needs two permissions
    is_allowed = SAMPLES[request_type].permission in (None, holder) or holder == "admin"
    return "passes" if is_allowed else "PERMISSION_DENIED"


def test_declaring_schedules_needs_a_key_that_submits_and_works() -> None:
    producer = principal("app", [Permission.SUBMIT_TASKS, Permission.READ_TASKS])
    assert DeclareSchedules not in producer.request_types
    assert "work_tasks" in denial(producer, DeclareSchedules).text
    assert DeclareSchedules in principal("w", [Permission.SUBMIT_TASKS, Permission.WORK_TASKS]).request_types
