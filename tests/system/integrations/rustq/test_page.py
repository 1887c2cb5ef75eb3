"""The examples of docs/integrations/rustq.md run as they stand there, with the addresses filled in."""

import re
import textwrap

import pytest

from tests.support.paths import ROOT
from tests.system.integrations.rustq.places import Deployment

PAGE = ROOT / "docs/integrations/rustq.md"
EXAMPLES = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)


def test_the_first_example_works_a_job_off_and_the_other_adds_one_to_a_broker(
    deployment: Deployment, broker: str, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second = (
        textwrap.dedent(example)
        .replace('"mail"', repr(deployment.name))
        .replace("tq://BROKER", f"tq://{broker}")
        for example in EXAMPLES
    )
    scope: dict[str, object] = {"REDIS_URL": deployment.redis_url, "AMQP_URL": deployment.amqp_url}

    exec(compile(first, "docs/integrations/rustq.md", "exec"), scope)
    exec(compile(second, "docs/integrations/rustq.md", "exec"), scope)

    assert capsys.readouterr().out == "Completed\n"
