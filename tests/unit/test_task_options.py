"""Every API accepts every task option, and StackDuck rejects those that it does not list."""

import json
from datetime import UTC, datetime
from typing import get_type_hints

import pytest

from tq import Task
from tq.app.tasks.options import OptionChanges, SubmitOptions
from tq.broker.api.grpc import encode
from tq.broker.api.grpc.decode import submit_of
from tq.broker.api.rest.models.convert import BODY_NAMES, read_task
from tq.broker.api.rest.models.requests import NewTask
from tq.broker.machine.commands import SubmitTasks
from tq.broker.machine.gated_fields import find_gated_field
from tq.broker.stackduck.model.tasks import SUPPORTED_OPTIONS, job_of_task
from tq.clock import SystemClock
from tq.errors import BadRequest, Unsupported
from tq.model import ids
from tq.model.bounds import OptionKind, Since, marker_of
from tq.model.options import OPTIONS, REPORTED_OPTIONS, RULES
from tq.model.retry import DEFAULT_RETRY
from tq.model.task import (
    OMITS_ALL,
    OMITS_MAX_RETRIES,
    OMITS_PRIORITY,
    OMITS_QUEUE,
    OMITS_TIMEOUT,
    FlowSpec,
    TaskSpec,
    TaskView,
)
from tq.proto import taskqueue_pb2 as pb

ID, OTHER_ID = bytes(range(16)), bytes(range(1, 17))
HINTS = get_type_hints(TaskSpec, include_extras=True)
BLANK = TaskSpec(ID, "a")
TIME = datetime(2031, 1, 1, tzinfo=UTC)
FLOW_FIELDS = {"concurrency", "concurrency_limits", "rate", "rates", "breaker", "fair_key", "debounce"}

SAMPLES = {
    OptionKind.DURATION: (7_000, 7),
    OptionKind.TIMESTAMP: (int(TIME.timestamp()) * 1000, TIME),
    OptionKind.IDS: ((OTHER_ID,), [ids.to_text(OTHER_ID)]),
    OptionKind.RETRY: (DEFAULT_RETRY, {}),
    OptionKind.METADATA: ({"k": "v"}, {"k": "v"}),
    OptionKind.FLOW: (FlowSpec(fair_key="k"), "k"),
    bool: (True, True),
    int: (7, 7),
    str: ("k", "k"),
}
"""A value in a TaskSpec, and the same as a caller gives it."""


def sample(option):
    return SAMPLES[type(option.default) if option.kind is OptionKind.PLAIN else option.kind]


def spec_with(options):
    return BLANK._replace(**{option.field: sample(option)[0] for option in options})


def with_needed(option):
    return [option, *(rule.other for rule in RULES if rule.option is option and rule.needs_other)]


def python_arguments(options):
    return {
        "fair_by" if option.name == "flow" else option.name: sample(option)[1] or DEFAULT_RETRY
        for option in options
    }


def through_task(options):
    return Task("a", **python_arguments(options)).spec_with(ID)


def through_rest(options):
    body = {BODY_NAMES.get(option.name, "fair_key"): sample(option)[1] for option in options}
    text = json.dumps({"task_type": "a", **body}, default=datetime.isoformat)
    return read_task(text.encode(), lambda: ID, False)[0]


def grpc_fields(options):
    return {
        "fair_key" if option.name == "flow" else option.seconds_name: sample(option)[1] for option in options
    }


def through_grpc(options):
    task = pb.TaskSpec(task_type="a", **grpc_fields(options))
    return submit_of([task], new_id=lambda: ID, batch=False).tasks[0]


every_api = pytest.mark.parametrize("convert", [through_task, through_rest, through_grpc])
every_option = pytest.mark.parametrize("option", OPTIONS.values(), ids=OPTIONS)


def test_every_field_between_the_payload_and_omitted_is_marked_as_an_option():
    assert (*(option.field for option in OPTIONS.values()), "omitted") == TaskSpec._fields[3:]


@every_api
@every_option
def test_option_reaches_its_own_field(convert, option):
    bits = {
        "queue": OMITS_QUEUE,
        "priority": OMITS_PRIORITY,
        "timeout": OMITS_TIMEOUT,
        "max_retries": OMITS_MAX_RETRIES,
    }
    expected = spec_with(with_needed(option))._replace(omitted=OMITS_ALL - bits.get(option.name, 0))

    assert convert(with_needed(option)) == expected


@every_api
def test_omitted_options_keep_their_defaults(convert):
    assert convert([]) == BLANK._replace(omitted=OMITS_ALL)


def test_proto_and_rest_body_have_no_field_without_an_option():
    others = {"task_id", "task_type", "payload"} | FLOW_FIELDS

    assert set(pb.TaskSpec.DESCRIPTOR.fields_by_name) == others | set(grpc_fields(OPTIONS.values()))
    assert set(NewTask.model_fields) == others | {"payload_json"} | set(BODY_NAMES.values())


def test_an_unknown_keyword_is_named():
    with pytest.raises(TypeError, match="'retries'"):
        Task("a", retries=1)


@pytest.mark.parametrize("name", sorted(OPTIONS.keys() - {"expires_at", "flow"}))
def test_app_forwards_an_option_by_name(name):
    options = with_needed(OPTIONS[name])
    task = SubmitOptions(**python_arguments(options)).spec("a", b"", new_id=ID, clock=SystemClock())

    assert task == spec_with(options)
    assert name in OptionChanges.__annotations__


@every_api
@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.option.name)
def test_broken_rule_is_reported_once_and_names_both_options(convert, rule):
    with pytest.raises(BadRequest, match=f"{rule.option.name}.*{rule.other.name}") as raised:
        convert([rule.option] if rule.needs_other else [rule.option, rule.other])

    assert raised.value.text.count(rule.option.name) == 1


def test_python_counts_a_zero_delay_as_given():
    with pytest.raises(BadRequest, match="schedule_at and delay are both given"):
        Task("a", schedule_at=TIME, delay=0)


@pytest.mark.parametrize("fields", [{"result_ttl_seconds": -0.0}, {"unique_ttl_seconds": 0.0001}])
def test_grpc_reads_a_negligible_duration_as_unset(fields):
    task = pb.TaskSpec(task_type="a", unique_key="k", **fields)

    assert submit_of([task], new_id=lambda: ID, batch=False).tasks == (
        BLANK._replace(unique_key="k", omitted=OMITS_ALL),
    )


@pytest.mark.parametrize("option", REPORTED_OPTIONS, ids=lambda option: option.name)
def test_grpc_reports_an_option(option):
    view = TaskView(ID, "a", "", 3, "", 0, 1, 1, 0, 0, 0, 0, "", retry=DEFAULT_RETRY)

    shown = encode.task(view._replace(**{option.field: sample(option)[0]}))

    assert option.seconds_name in {field.name for field, _ in shown.ListFields()}


@pytest.mark.parametrize("name", sorted(OPTIONS.keys() - SUPPORTED_OPTIONS))
def test_stackduck_rejects_an_option_that_it_does_not_list(name):
    with pytest.raises(Unsupported, match=f"does not support {OPTIONS[name].label}$"):
        job_of_task(spec_with([OPTIONS[name]]), 0)


@every_option
def test_option_added_after_version_1_waits_for_its_cluster_version(option):
    is_added = option.position > OPTIONS["metadata"].position
    submit = SubmitTasks((BLANK, spec_with([option])))

    assert (marker_of(HINTS[option.field], Since) is not None) == is_added
    assert find_gated_field(submit, 1) == ((option.cluster_version, option.label) if is_added else None)
    assert find_gated_field(submit, option.cluster_version) is None
