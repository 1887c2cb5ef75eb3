"""Which requests each permission allows."""

from typing import get_args

import pytest

from tq.broker.auth.permissions import (
    PERMISSION_OF,
    OpenAccess,
    Permission,
    Principal,
    choose_namespace,
    denial,
    principal,
)
from tq.errors import AuthenticationFailed, PermissionDenied
from tq.messages import Backup, Cancel, GetHealth, GetTask, Ping, Purge, Register, Request, Settle, Submit
from tq.protocol.operations import OPERATIONS, Scope

REQUEST_TYPES = set(get_args(Request))


def test_every_request_has_a_permission_entry() -> None:
    assert PERMISSION_OF.keys() == REQUEST_TYPES


def test_admin_may_send_every_request() -> None:
    assert principal("root", [Permission.ADMIN], namespace="*").request_types == REQUEST_TYPES


@pytest.mark.parametrize(
    ("permission", "may", "may_not"),
    [
        (Permission.SUBMIT_TASKS, Submit, GetTask),
        (Permission.READ_TASKS, GetTask, Cancel),
        (Permission.CANCEL_TASKS, Cancel, Submit),
        (Permission.WORK_TASKS, Settle, Purge),
        (Permission.WORK_TASKS, Register, Backup),
    ],
)
def test_permission_allows_only_its_requests(
    permission: Permission, may: type[Request], may_not: type[Request]
) -> None:
    verbs = principal("key", [permission]).request_types

    assert may in verbs
    assert may_not not in verbs


def test_key_without_permissions_may_only_check_health() -> None:
    assert principal("key", []).request_types == {Ping, GetHealth}


def test_request_without_a_permission_entry_is_denied_even_to_admin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(PERMISSION_OF, Submit)

    assert Submit not in principal("root", [Permission.ADMIN], namespace="*").request_types


def test_denial_names_the_request_and_the_missing_permission() -> None:
    text = denial(principal("ci", []), Cancel).text

    assert "ci" in text
    assert "Cancel" in text
    assert "cancel_tasks" in text


def test_every_client_is_admin_without_authentication() -> None:
    verdicts: list[Principal | AuthenticationFailed] = []

    OpenAccess().authenticate("", verdicts.append)

    assert verdicts == [principal("anonymous", [Permission.ADMIN], namespace="*")]


@pytest.mark.parametrize(("setting", "own"), [("shop", "shop"), ("", "default")])
def test_key_reaches_no_namespace_with_a_similar_name(setting: str, own: str) -> None:
    who = principal("key", [Permission.ADMIN], namespace=setting)

    assert choose_namespace(who, own) == choose_namespace(who, "") == own
    for other in (f"{own}2", f"my{own}", own[:-1]):
        assert isinstance(choose_namespace(who, other), PermissionDenied)


@pytest.mark.parametrize(
    ("setting", "scopes"),
    [
        ("*", set(Scope)),
        ("", {Scope.NAMESPACE, Scope.CLUSTER}),
        ("default", {Scope.NAMESPACE}),
        ("shop", {Scope.NAMESPACE}),
    ],
)
def test_namespace_of_an_admin_key_limits_the_scope_of_its_requests(setting: str, scopes: set[Scope]) -> None:
    who = principal("key", [Permission.ADMIN], namespace=setting)

    assert {OPERATIONS[each].scope for each in who.request_types} == scopes
