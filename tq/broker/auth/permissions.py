"""Principals and their permissions. The operation table says which permission each request needs."""

from collections.abc import Callable, Iterable
from typing import NamedTuple, Protocol

from tq.config.reach import Reach, reach_of
from tq.errors import AuthenticationFailed, PermissionDenied, TqError
from tq.messages import DeclareSchedules, Request
from tq.model.namespaces import ANY_NAMESPACE, DEFAULT_NAMESPACE, name_error
from tq.protocol.operations import OPERATIONS, Scope
from tq.protocol.operations import Permission as Permission

PERMISSION_OF = {request_type: operation.permission for request_type, operation in OPERATIONS.items()}
"""request type -> required permission, or None if it needs none. Unlisted types are denied."""
_WORKERS_ONLY = frozenset({DeclareSchedules})
"""The requests that also need `work_tasks`.

The session id that they carry is no proof, because readers can list it.
"""


class Principal(NamedTuple):
    """An authenticated identity, with its precomputed request types and its rate limit, if any.

    namespace: the key's setting: a name, ANY_NAMESPACE, or empty if it has none.
    user_rules: those of a proxy's key, which sends requests only for users; see `proxy_users`.
    user, proxy: a signed-in person's name, and the principal of the key that the request came with.
    """

    name: str
    permissions: frozenset[Permission]
    request_types: frozenset[type[Request]]
    rate_per_s: float | None = None
    namespace: str = ""
    user_rules: tuple[UserRule, ...] = ()
    user: str = ""
    proxy: Principal | None = None

    def reaches(self, namespace: str) -> bool:
        return self.namespace == ANY_NAMESPACE or namespace == (self.namespace or DEFAULT_NAMESPACE)


class UserRule(NamedTuple):
    """A rule that grants permissions to the members of `group` or, if that is empty, to users matching
    `user`.
    """

    group: str
    user: str
    grant: Principal


def caller_text(key_name: str, user: str) -> str:
    """Name a caller in an error."""
    return f"user {user!r} of API key {key_name!r}" if user else f"API key {key_name!r}"


def principal(
    name: str, permissions: Iterable[Permission], rate_per_s: float | None = None, namespace: str = ""
) -> Principal:
    held = frozenset(permissions)
    verbs = (
        request_type
        for request_type, needed in PERMISSION_OF.items()
        if (needed is None or needed in held or Permission.ADMIN in held)
        and _covers(namespace, OPERATIONS[request_type].scope)
    )
    denied = _WORKERS_ONLY if held.isdisjoint((Permission.WORK_TASKS, Permission.ADMIN)) else frozenset()
    return Principal(name, held, frozenset(verbs) - denied, rate_per_s, namespace)


def _covers(key_namespace: str, scope: Scope) -> bool:
    return (
        scope is Scope.NAMESPACE
        or key_namespace == ANY_NAMESPACE
        or (scope is Scope.CLUSTER and not key_namespace)
    )


def choose_namespace(who: Principal, named: str) -> str | TqError:
    """Return the namespace of a caller who names this one, or none if it is empty. It may not exist."""
    if not named:
        return DEFAULT_NAMESPACE if who.namespace in ("", ANY_NAMESPACE) else who.namespace
    return name_error(named) or (named if who.reaches(named) else namespace_denial(who, named))


def namespace_denial(who: Principal, namespace: str) -> PermissionDenied:
    """Return the error for a denied namespace, which is the same whether or not it exists."""
    remedy = "only the first rule that matches a user applies" if who.user else "use a key for that namespace"
    return PermissionDenied(f"{_reach_text(who)}, not {namespace!r}; {remedy}")


def _reach_text(who: Principal) -> str:
    namespace = who.namespace or DEFAULT_NAMESPACE
    return f"{caller_text(who.name, who.user)} reaches only the namespace {namespace!r}"


def prober() -> Principal:
    """The principal of unauthenticated health checks. It has no permissions."""
    return principal("prober", ())


def denial(who: Principal, request_type: type[Request]) -> PermissionDenied:
    """The error for a request that the principal may not send."""
    needed = PERMISSION_OF.get(request_type)
    if needed is None:
        return PermissionDenied(f"no permission covers {request_type.__name__}")
    if Permission.ADMIN in who.permissions:
        remedy = "ask for an admin rule" if who.user else "use an admin key"
        return PermissionDenied(
            f'{_reach_text(who)}, but {request_type.__name__} acts beyond it; {remedy} with `namespace: "*"`'
        )
    if request_type in _WORKERS_ONLY and needed in who.permissions:
        needed = Permission.WORK_TASKS
    return PermissionDenied(
        f"{caller_text(who.name, who.user)} lacks the {needed} permission, needed for {request_type.__name__}"
    )


type AuthCallback = Callable[[Principal | TqError], None]
"""Receives a Principal, AuthenticationFailed, or BrokerUnavailable if the key check queue is full."""


BUSY_RETRY_MS = 1_000
"""The retry delay suggested when the key check queue is full."""


class Access(Protocol):
    """Resolves API keys to principals."""

    @property
    def is_open(self) -> bool:
        """Whether authentication is off."""
        ...

    def authenticate(self, token: str, verdict: AuthCallback, address: str = "") -> None:
        """Call `verdict` once, inline or after a bcrypt check. Checks are queued fairly by `address`."""
        ...

    def is_key_valid(self, who: Principal) -> bool:
        """Whether the principal's key has been neither revoked nor changed."""
        ...


class OpenAccess:
    """Treats every caller within `reach` as the same anonymous admin, when `auth.enabled` is false."""

    is_open = True

    def __init__(self, reach: Reach = Reach.EVERYONE) -> None:
        self._reach = reach
        self._anonymous = principal("anonymous", (Permission.ADMIN,), namespace=ANY_NAMESPACE)

    def authenticate(self, token: str, verdict: AuthCallback, address: str = "") -> None:
        verdict(self._anonymous if reach_of(address) <= self._reach else self._refusal(address))

    def _refusal(self, address: str) -> AuthenticationFailed:
        served = "loopback" if self._reach is Reach.LOOPBACK else "private networks"
        without_keys = (
            "start it with TQ_HOST=0.0.0.0 to serve private networks"
            if reach_of(address) is Reach.PRIVATE_NETWORKS
            else "write `auth: {enabled: false}` in its configuration if a firewall limits who connects"
        )
        return AuthenticationFailed(
            f"this broker has no API keys, so it serves only {served}, and not {address}; give it keys"
            f" (auth.enabled), or {without_keys}"
        )

    def is_key_valid(self, who: Principal) -> bool:
        return True
