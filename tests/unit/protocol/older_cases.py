"""Messages as version 3 of the protocol encodes them."""

from tests.unit.protocol.cases import A, B, Case
from tq.messages import (
    AwaitStep,
    Emit,
    Emitted,
    ErrorHandler,
    GetTimeline,
    GetWorkflow,
    ListSteps,
    NodeView,
    SaveStep,
    Step,
    StepPage,
    StepRef,
    SubmitWorkflow,
    Timeline,
    TimelineEvent,
    WorkflowNode,
    WorkflowTree,
)
from tq.messages.workflows import Compensation
from tq.model.task import TaskSpec

# fmt: off
VERSION_3_CASES = [
    Case(SubmitWorkflow(A, (WorkflowNode(TaskSpec(B, "t"), 1, A, 2, True, False,
                                         ErrorHandler(TaskSpec(A, "e"), 1), True),), 1, 2,
                        StepRef(B, 7, "s", 2), (("q", 2),), 9, 5, True),
         "000000b7 5a 9a01c410000102030405060708090a0b0c0d0e0f9198dc0011c410101112131415161718191a"
         "1b1c1d1e1fa174c400a764656661756c74cc960000ce000493e003c09000a0008000c001c410000102030405"
         "060708090a0b0c0d0e0f02c3c292dc0011c410000102030405060708090a0b0c0d0e0fa165c400a764656661"
         "756c74cc960000ce000493e003c09000a0008000c001c3010294c410101112131415161718191a1b1c1d1e1f"
         "07a173029192a171020905c3"),
    Case(SaveStep(StepRef(A, 7, "s"), b"v"),
         "0000001d 5c 930194c410000102030405060708090a0b0c0d0e0f07a17301c40176"),
    Case(AwaitStep(StepRef(A, 7, "s"), 3, 9),
         "0000001c 5d 940194c410000102030405060708090a0b0c0d0e0f07a173010309"),
    Case(SaveStep(StepRef(A, 7, "s"), b"v", "f", 2, "e", True, B, b"n", 9),
         "00000039 5c 9a0194c410000102030405060708090a0b0c0d0e0f07a17301c40176a16602a165c3c4101011"
         "12131415161718191a1b1c1d1e1fc4016e09"),
    Case(AwaitStep(StepRef(A, 7, "s"), 3, 9, "r", True),
         "0000001f 5d 960194c410000102030405060708090a0b0c0d0e0f07a173010309a172c3"),
    Case(Timeline((TimelineEvent("run", 1, 2, "o", "n", 3, 4, "w", 5, B, "e"),), 6),
         "00000029 05 9301919ba372756e0102a16fa16e0304a17705c410101112131415161718191a1b1c1d1e1fa16506",
         asked=GetTimeline(A)),
    Case(Step(2, "s", 1, 2, b"v", 1, 4, 5, 6, B, "e", False, True, "f", 3, b"n"),
         "0000002d 05 dc00110102a1730102c4017601040506c410101112131415161718191a1b1c1d1e1fa165c2c3"
         "a16603c4016e",
         asked=SaveStep(StepRef(A, 7, "s"))),
    Case(StepPage((Step(0, "s", 1, 1),), 3, 2),
         "00000022 05 940191dc001600a1730101c0ff000000c0a0c3c2a000c40000c2a000c400900302",
         asked=ListSteps(A)),
    Case(StepPage((Step(0, "s", 1, 1),), 3),
         "0000001a 05 930191dc001000a1730101c0ff000000c0a0c3c2a000c40003",
         asked=ListSteps(A)),
    Case(Emit(A, 7, 2, (b"v",), b"c", True),
         "0000001f 6e 9701c410000102030405060708090a0b0c0d0e0f070291c40176c40163c3"),
    Case(Emitted(2, b"c"),
         "00000007 05 930102c40163",
         asked=Emit(A, 7)),
    Case(SubmitWorkflow(A, (WorkflowNode(TaskSpec(A, "t")),), 0, 1, StepRef(B, 7, "s", 2, 3, b"b"), (), 9, 5,
                        False, Compensation((WorkflowNode(TaskSpec(B, "u")),), True)),
         "000000b0 5a 9b01c410000102030405060708090a0b0c0d0e0f9198dc0011c410000102030405060708090a"
         "0b0c0d0e0fa174c400a764656661756c74cc960000ce000493e003c09000a0008000c000c000c2c3c0c20001"
         "96c410101112131415161718191a1b1c1d1e1f07a1730203c40162900905c2929198dc0011c4101011121314"
         "15161718191a1b1c1d1e1fa175c400a764656661756c74cc960000ce000493e003c09000a0008000c000c000"
         "c2c3c0c2c3"),
    Case(Emitted(2, b"c", ((B, 3),)),
         "0000001c 05 940102c401639192c410101112131415161718191a1b1c1d1e1f03",
         asked=Emit(A, 7)),
    Case(StepPage((Step(0, "s", 1, 1, signature=b"g", has_compensation=True),), 3, 2, ("f",), True, True, 4),
         "0000002c 05 980191dc001800a1730101c0ff000000c0a0c3c2a000c40000c2a000c40090c40167c3030291"
         "a166c3c304",
         asked=ListSteps(A)),
    Case(WorkflowTree((NodeView(A, 0, 1, "t", 2, "r", 3, 4, 5, B, 6, "s", 7, 8),), B),
         "0000004a 05 9301919ec410000102030405060708090a0b0c0d0e0f0001a17402a172030405c41010111213"
         "1415161718191a1b1c1d1e1f06a1730708c410101112131415161718191a1b1c1d1e1f",
         asked=GetWorkflow(A)),
    Case(GetWorkflow(A, 1, 2, 3, 0),
         "00000019 5b 9601c410000102030405060708090a0b0c0d0e0f01020300"),
]
"""Still accepted, but now sent with the fields that later versions have appended."""
# fmt: on
