"""The gRPC server's health and reflection services, TLS, ports and shutdown."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from tests.integration.broker.api.grpc.serving import STACKDUCK, TASK_QUEUE, Client, refused, serving
from tests.integration.broker.auth.certificates import Authority
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.admission.limits import Limits
from tq.broker.auth.tls import TlsContext, TlsFiles
from tq.clock import SystemClock
from tq.messages import Submit
from tq.proto import taskqueue_pb2 as pb

SERVING, NOT_SERVING = health_pb2.HealthCheckResponse.SERVING, health_pb2.HealthCheckResponse.NOT_SERVING


def read(path: str) -> bytes:
    return Path(path).read_bytes()


def health(client: Client, service: str = "") -> Any:
    """Watch the health of a service."""
    return client.channel.unary_stream(
        "/grpc.health.v1.Health/Watch",
        request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
        response_deserializer=health_pb2.HealthCheckResponse.FromString,
    )(health_pb2.HealthCheckRequest(service=service))


async def test_reflection_lists_every_service_and_describes_ours() -> None:
    async with serving() as api:
        call = api.client.channel.stream_stream(
            "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
            request_serializer=reflection_pb2.ServerReflectionRequest.SerializeToString,
            response_deserializer=reflection_pb2.ServerReflectionResponse.FromString,
        )()
        await call.write(reflection_pb2.ServerReflectionRequest(list_services=""))
        listed = await call.read()
        await call.write(reflection_pb2.ServerReflectionRequest(file_containing_symbol=TASK_QUEUE))
        described = await call.read()
        await call.done_writing()

        names = {service.name for service in listed.list_services_response.service}
        reflection = "grpc.reflection.v1alpha.ServerReflection"
        assert names == {
            TASK_QUEUE,
            "taskqueue.v1.Schedules",
            "taskqueue.v1.Workflows",
            STACKDUCK,
            "stackduck.DeadLetterService",
            "grpc.health.v1.Health",
            reflection,
        }
        files = described.file_descriptor_response.file_descriptor_proto
        assert pb.DESCRIPTOR.serialized_pb in files


@pytest.mark.parametrize("service", ["", TASK_QUEUE, STACKDUCK])
async def test_health_is_serving_until_the_broker_is_asked_to_stop(service: str) -> None:
    async with serving() as api:
        call = health(api.client, service)
        before = await call.read()
        api.server.stop_accepting()
        after = await call.read()

        assert (before.status, after.status) == (SERVING, NOT_SERVING)
        call.cancel()


async def test_calls_in_flight_complete_during_shutdown() -> None:
    async with serving() as api:
        await api.client.ask(pb.GetStatsRequest())
        api.engine.log.holds = True
        submitting = asyncio.ensure_future(api.client.submit())
        await async_wait_until(lambda: api.counters.requests[Submit])
        closing = asyncio.ensure_future(api.server.close(5_000))
        api.engine.log.commit_held()
        await closing

        assert await submitting


async def test_close_is_idempotent() -> None:
    async with serving() as api:
        api.server.stop_accepting()
        api.server.stop_accepting()
        await api.server.close(0)
        await api.server.close(0)


async def test_every_service_is_on_a_second_port_too() -> None:
    async with serving() as api:
        host, port = await api.server.open("127.0.0.1", 0)
        task_id = await api.client.submit()
        api.address = f"{host}:{port}"

        assert (await api.connect().status(task_id)).task_id == task_id


async def test_port_in_use_raises_os_error() -> None:
    async with serving() as api:
        port = int(api.address.rpartition(":")[2])
        with pytest.raises(OSError, match="in use"):
            await api.server.open("127.0.0.1", port)


async def test_tls_is_served_and_a_plain_client_is_not(tmp_path: Path) -> None:
    authority = Authority(tmp_path, "one")

    tls = TlsContext(authority.broker(), SystemClock().monotonic_ms)
    async with serving(tls=tls) as api:
        trusting = api.connect(ca=read(authority.path))

        assert await trusting.submit()
        assert (await refused(api.client.submit())).code() == grpc.StatusCode.UNAVAILABLE


async def test_reloaded_certificate_applies_only_to_new_connections(tmp_path: Path) -> None:
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")

    tls = TlsContext(old.broker(), SystemClock().monotonic_ms)
    async with serving(tls=tls) as api:
        before = api.connect(ca=read(old.path))
        worker = await before.worker("echo")
        tls.use(tls.load(new.broker()))
        after = api.connect(ca=read(new.path))
        late = api.connect(ca=read(old.path))

        assert await after.submit()
        await worker.settle(await worker.delivery())
        assert await before.submit()
        assert (await refused(late.submit())).code() == grpc.StatusCode.UNAVAILABLE


async def test_mutual_tls_rejects_a_client_without_a_certificate(tmp_path: Path) -> None:
    authority = Authority(tmp_path, "one")
    client_cert = authority.issue("client", host="client")

    files: TlsFiles = authority.broker(clients=authority)
    async with serving(tls=TlsContext(files, SystemClock().monotonic_ms)) as api:
        ca = read(authority.path)
        anonymous = api.connect(ca=ca)
        pair = (read(client_cert.key), read(client_cert.cert))
        channel = grpc.aio.secure_channel(api.address, grpc.ssl_channel_credentials(ca, *pair))
        api.channels.append(channel)

        assert await Client(channel).submit()
        assert (await refused(anonymous.submit())).code() == grpc.StatusCode.UNAVAILABLE


async def test_incomplete_http2_preface_uses_the_preface_timeout() -> None:
    async with serving(limits=Limits(preface_ms=300, handshake_ms=600_000)) as api:
        host, _, port = api.address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"PRI * HTTP/2.0\r\n")
        async with asyncio.timeout(DEADLINE_S):
            with suppress(ConnectionError):
                await reader.read()  # the server's SETTINGS frame, then EOF
        writer.close()


async def test_tls_handshake_is_exempt_from_the_preface_timeout(tmp_path: Path) -> None:
    authority = Authority(tmp_path, "one")
    tls = TlsContext(authority.broker(), SystemClock().monotonic_ms)
    async with serving(limits=Limits(preface_ms=1), tls=tls) as api:
        assert await api.connect(ca=read(authority.path)).submit()


async def test_idle_connections_time_out_and_free_their_slots() -> None:
    async with serving(limits=Limits(connections_max=3, handshake_ms=300)) as api:
        await api.client.ask(pb.GetStatsRequest())
        host, _, port = api.address.rpartition(":")
        silent = [await asyncio.open_connection(host, int(port)) for _ in range(6)]
        # Connections over the limit close at once, the rest at the handshake timeout.
        async with asyncio.timeout(DEADLINE_S):
            for reader, _ in silent:
                with suppress(ConnectionError):
                    await reader.read()
        newcomer = api.connect()
        await newcomer.channel.channel_ready()

        assert (await newcomer.ask(pb.GetStatsRequest())).pending_count == 0
        assert (await api.client.ask(pb.GetStatsRequest())).pending_count == 0
        for _, writer in silent:
            writer.close()
