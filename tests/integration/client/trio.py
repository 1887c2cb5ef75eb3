"""Three fake brokers whose WELCOMEs say who leads."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.integration.client.fake_broker import FakeBroker, Fault
from tq import messages
from tq.protocol.events import Leadership


class Trio:
    """`old` leads in term 1."""

    def __init__(self, stack, script=None):
        self.nodes = [stack.enter_context(FakeBroker(script=script)) for _ in range(3)]
        self.old, self.follower, self.new = self.nodes
        self.addresses = [each.address for each in self.nodes]
        self.elect(self.old, 1, self.nodes)

    def elect(self, leader, term, known_to):
        for node in known_to:
            node.leadership = Leadership(term, node.address, leader.address)

    def silence_old(self, *kinds):
        self.old.plan(messages.Ping, *[Fault.HOLD] * 100)
        for kind in kinds:
            self.old.plan(kind, Fault.HOLD)

    def replace_old(self, *kinds):
        self.silence_old(*kinds)
        self.elect(self.new, 2, [self.follower, self.new])

    @contextmanager
    def answering_once(self, node, condition):
        """Let `old` answer what it has held, as soon as the condition is true of the node."""

        def answer():
            node.wait_until(condition)
            self.old.answer_held()

        with ThreadPoolExecutor(1) as pool:
            answering = pool.submit(answer)
            yield
            answering.result()
