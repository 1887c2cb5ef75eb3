"""The Celery result backend for `tq://` URLs. It keeps results in the replicated key-value store."""

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from typing import Any

from celery import states
from celery.backends.asynchronous import AsyncBackendMixin
from celery.backends.base import BaseKeyValueStoreBackend
from celery.exceptions import ImproperlyConfigured
from celery.result import AsyncResult
from kombu.exceptions import EncodeError
from kombu.utils.encoding import bytes_to_str, ensure_bytes

from tq import BadRequest, Outcome, PayloadTooLarge, QueueFull, TqError
from tq.integrations.celery.endpoint import result_endpoint_of, split_key, with_key
from tq.integrations.celery.results.background_result import BACKGROUND_RESULT, VALUE_BYTES_MAX
from tq.integrations.celery.results.chords import Chords
from tq.integrations.celery.results.endings import Endings
from tq.integrations.celery.results.result_consumer import ResultConsumer

STORE_SECONDS = 120.0
"""Deadline for storing a result. It is long, because giving up fails a task that has already run."""


class Backend(BaseKeyValueStoreBackend, AsyncBackendMixin):  # type: ignore[misc]
    key_t = staticmethod(bytes_to_str)
    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True
    supports_failure_expires = True
    counts_members_once = True
    """Tells callers that a chord counts each member once, so that `on_chord_part_return` may be repeated."""

    def __init__(self, app: Any, url: str | None = None, **kwargs: Any) -> None:
        super().__init__(app, url=url, **kwargs)
        try:
            endpoint = result_endpoint_of(url or "", app.conf.broker_write_url or app.conf.broker_url)
        except BadRequest as error:
            raise ImproperlyConfigured(f"result_backend: {error.text}") from None
        if app.conf.get("redis_backend_use_ssl") and not endpoint.settings["tls"]:
            raise ImproperlyConfigured("tq does not read redis_backend_use_ssl; add ?tls=1 to result_backend")
        self.client = endpoint.client
        # Otherwise Celery makes a backend for each thread or greenlet, and each polls until the process ends.
        self.thread_safe = app.conf.get("result_backend_thread_safe", True)
        self._failure_expires = self.prepare_expires(app.conf.get("result_failure_expires"))
        self.result_consumer = ResultConsumer(
            self, app, self.accept, self._pending_results, self._pending_messages
        )

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "expires": self.expires, "url": self.url})

    def as_uri(self, include_password: bool = False) -> str:
        url, key = split_key(self.url)
        return str(self.url) if include_password else with_key(url, key and "**")

    def exception_safe_to_retry(self, exc: BaseException) -> bool:
        return isinstance(exc, TqError) and exc.outcome is not Outcome.REJECTED

    def encode_bytes(self, value: object) -> bytes:
        data: bytes = ensure_bytes(self.encode(value))
        return data

    # Results

    def get(self, key: str) -> bytes | None:
        return self.client.kv.get(key)

    def mget(self, keys: list[str]) -> list[bytes | None]:
        found = {item.key: item.value for item in self.client.kv.items(keys, field="")}
        return [found.get(key) for key in keys]

    def set(self, key: str, value: str | bytes) -> None:
        self._put(key, ensure_bytes(value), self.expires)

    def delete(self, key: str) -> None:
        self.client.kv.delete(key)

    @cached_property
    def endings(self) -> Endings:
        return Endings(self.app, self.client, self.expires, self._failure_expires)

    def stored_meta(self, task_id: str) -> dict[str, Any]:
        """Return what Celery has stored, without asking the broker about the task."""
        meta: dict[str, Any] = super()._get_task_meta_for(task_id)
        return meta

    def _get_task_meta_for(self, task_id: str) -> dict[str, Any]:
        meta = self.stored_meta(task_id)
        if meta["status"] == states.SUCCESS:
            self.endings.note_success(task_id)
        if meta["status"] in states.READY_STATES or (ending := self.endings.find(task_id)) is None:
            return meta
        meta = self.stored_meta(task_id)  # a worker may have stored the result and settled in between
        if meta["status"] in states.READY_STATES:
            return meta
        return {
            "task_id": task_id,
            "status": ending.state,
            "result": ending.error,
            "traceback": None,
            "children": [],
        }

    def _forget(self, task_id: str) -> None:
        self.endings.forget(
            task_id, has_failed=self._get_task_meta_for(task_id)["status"] in states.PROPAGATE_STATES
        )
        super()._forget(task_id)

    def mark_as_done(self, task_id: str, *args: Any, **kwargs: Any) -> None:
        if (background := BACKGROUND_RESULT.get()) is not None and background.task_id == task_id:
            background.has_returned = True
        super().mark_as_done(task_id, *args, **kwargs)

    def _store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: str | None = None,
        request: Any = None,
        **_: Any,
    ) -> Any:
        """Store a task's state.

        Sealing a success replaces the read that Celery makes before every write to protect it.
        """
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        meta["task_id"] = bytes_to_str(task_id)
        ttl = self._failure_expires if state == states.FAILURE else self.expires
        key, value = self.get_key_for_task(task_id), self.encode_bytes(meta)
        if state != states.SUCCESS or not self._put_in_background(task_id, key, value):
            self._put(key, value, ttl, seal=state == states.SUCCESS)
        return result

    def _put_in_background(self, task_id: str, key: str, value: bytes) -> bool:
        """Start storing a successful result without waiting, and return whether that was possible.

        It is only if the worker will wait for the write before it settles the task.
        """
        background = BACKGROUND_RESULT.get()
        if background is None or not background.has_returned or background.task_id != task_id:
            return False
        if len(value) <= VALUE_BYTES_MAX and not self.always_retry:
            with suppress(QueueFull):
                background.write = self.client.kv.put_nowait(
                    key, value, ttl=self.expires or None, seal=True, call_timeout=STORE_SECONDS
                )
                return True
        return False

    def _put(self, key: str, value: bytes, ttl: float | None, *, seal: bool = False) -> None:
        try:
            self.client.kv.put(key, value, ttl=ttl or None, seal=seal, call_timeout=STORE_SECONDS)
        except PayloadTooLarge as error:
            raise EncodeError(f"the result is too large: {error.text}") from None  # fails the task

    # Waiting

    def add_pending_result(self, result: Any, weak: bool = False, start_drainer: bool = True) -> Any:
        self.result_consumer.add_waiter(result)
        return super().add_pending_result(result, weak, start_drainer)

    def remove_pending_result(self, result: Any) -> Any:
        self.result_consumer.remove_waiter(result)
        if isinstance(result, AsyncResult) and (result._cache or {}).get("status") == states.SUCCESS:
            self.endings.note_success(result.id)
        kept = self._pending_results.concrete.get(result.id)
        if isinstance(kept, AsyncResult) and kept is not result:
            return result  # before 5.7, Celery would drop that other object, and with it its callbacks
        return super().remove_pending_result(result)

    def _collect_into(self, result: Any, bucket: deque[Any]) -> None:
        """Add a result to the list (Celery's *bucket*) of its waiting group once it is ready.

        Celery keeps one bucket for each task id, and fills it only with results that it has waited for.
        """
        if not result.on_ready.ready:
            result.on_ready.then(bucket.append)

    def iter_native(self, result: Any, no_ack: bool = True, **kwargs: Any) -> Iterator[tuple[str, Any]]:
        """Yield the results of a group as they arrive.

        Another thread may end the wait before it has put the last member into the bucket.
        """
        missing = {member.id: member for member in result.results if isinstance(member, AsyncResult)}
        for task_id, meta in super().iter_native(result, no_ack, **kwargs):
            missing.pop(task_id, None)
            yield task_id, meta
        yield from ((task_id, member._cache) for task_id, member in missing.items() if member._cache)

    # Chords

    @cached_property
    def _chords(self) -> Chords:
        return Chords(self, self.client)

    def apply_chord(self, header_result_args: tuple[str, Any], body: Any, **_: Any) -> None:
        self._chords.apply(header_result_args)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        self._chords.set_size(group_id, chord_size)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        self._chords.add_member(chord_id, result.id)

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        if request.group and request.id:
            self._chords.on_member_ended(request, state, result)
