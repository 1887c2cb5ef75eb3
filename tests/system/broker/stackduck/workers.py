"""Workers that call a test broker's service directly."""

import asyncio

from tests.support.waiting import DEADLINE_S
from tests.system.broker.stackduck.serving import Broker
from tq.broker.auth.permissions import Permission, principal
from tq.broker.service import Caller
from tq.errors import TqError
from tq.messages import Abort, Deliver, Delivery, Push, Register, Reply, Request, Settle, SettleItem, Submit
from tq.model.ids import new_id
from tq.model.task import Cause, TaskSpec

QUEUE = "stackduck"


class Worker:
    """Records delivered tasks in order, and aborted ones by id."""

    def __init__(self, broker: Broker, task_type: str, session_id: bytes = b"") -> None:
        self.tasks: list[Delivery] = []
        self.aborted: list[bytes] = []
        self._broker = broker
        self._task_type = task_type
        self._caller = Caller(self, principal("tests", (Permission.ADMIN,)))
        self._came = asyncio.Event()
        self._session_id = session_id or new_id()

    async def register(self, capacity: int) -> Reply:
        """Register, listing every task ever delivered."""
        name, holds = f"for {self._task_type}", tuple((task.task_id, task.token) for task in self.tasks)
        register = Register(self._session_id, name, (QUEUE,), (self._task_type,), capacity, holds=holds)
        return await self.ask(register)

    async def move(self, broker: Broker, capacity: int) -> Reply:
        """Its connection is lost, and it goes to another broker."""
        self._broker.service.disconnected(self)
        self._broker = broker
        return await self.register(capacity)

    async def move_unnoticed(self, broker: Broker, capacity: int) -> None:
        """Go to another broker before this one notices, so that its grace period cannot end too soon."""
        left = self._broker
        self._broker = broker
        await self.register(capacity)
        left.service.disconnected(self)

    async def ask(self, request: Request) -> Reply:
        return await self._broker.ask(request, self._caller)

    async def settle(self, task: Delivery, result: bytes = b"") -> Reply:
        return await self.ask(Settle((SettleItem(task.task_id, task.token, Cause.DONE, result),)))

    async def task(self, seconds: float) -> Delivery:
        """Its first. Raises TimeoutError."""
        async with asyncio.timeout(seconds):
            await self._came.wait()
        return self.tasks[0]

    def push(self, push: Push) -> None:
        if isinstance(push, Deliver):
            self.tasks += push.tasks
            self._came.set()
        elif isinstance(push, Abort):
            self.aborted += [task_id for task_id, _, _ in push.items]

    def dismiss(self, error: TqError) -> None:
        """The broker stops."""


async def submit(broker: Broker, task_type: str, count: int) -> None:
    await broker.ask(Submit(tuple(TaskSpec(new_id(), task_type, b"{}", QUEUE) for _ in range(count))))


async def at_work(broker: Broker, task_type: str) -> tuple[Worker, Delivery]:
    """A worker with one slot, and the task it is working on."""
    worker = Worker(broker, task_type)
    await worker.register(1)
    await submit(broker, task_type, 1)
    return worker, await worker.task(DEADLINE_S)
