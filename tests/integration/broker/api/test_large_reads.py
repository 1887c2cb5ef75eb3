"""Backpressure on many large replies over one connection, as when a follower forwards reads."""

import asyncio

from tests.integration.broker.api.serving import ProtocolClient
from tests.integration.broker.engine.harness import Engine, spec
from tq.broker.admission.limits import MIB, Admission, Limits
from tq.broker.api.tcp.server import TcpServer
from tq.broker.auth.permissions import OpenAccess
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.service import Service
from tq.messages import GetTask, Submit, Submitted
from tq.model.task import TaskView
from tq.protocol.events import Welcomed

READS = 20


async def test_pipelined_reads_beyond_the_send_buffer_limit_all_succeed(engine: Engine) -> None:
    [task_id] = await engine.submit(spec(payload=bytes(2 * MIB)))
    admission, counters = Admission(Limits(out_max_bytes=12 * MIB)), RequestCounters()
    service = Service(engine.backend, OpenAccess(), admission, counters, engine.fatal.append)
    server = TcpServer(service, admission, counters, engine.clock, node_id="node1")
    peer = ProtocolClient(*await asyncio.open_connection(*await server.open("127.0.0.1", 0)))
    try:
        peer.core.start_hello("client")
        peer.flush()
        await peer.next(Welcomed)
        reads = []
        engine.log.holds = True
        for _ in range(READS):
            reads.append(peer.core.send_request(GetTask(task_id, with_payload=True)))
        write = peer.send(Submit((spec(),)))
        for _ in range(2 * READS):  # Other requests are served meanwhile; each one runs the loop.
            await engine.call(GetTask(task_id))
        engine.log.commit_held()

        assert isinstance(await peer.reply_to(write), Submitted)
        for read in reads:
            assert isinstance(await peer.reply_to(read), TaskView)
    finally:
        peer.writer.transport.abort()
        await server.abort()
