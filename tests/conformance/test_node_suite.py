"""Runs the TypeScript SDK's own tests, with a broker."""

import pytest

from tests.conformance.node import PACKAGE, node, run


@pytest.mark.parametrize("module", sorted(path.name for path in PACKAGE.glob("test/*.test.mjs")))
def test_the_module_passes(module, env):
    report = run([node(), "--test-reporter=tap", f"test/{module}"], env=env)

    assert "\n# fail 0\n# cancelled 0\n" in report
    assert "\n# pass 0\n" not in report
