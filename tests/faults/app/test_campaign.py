"""The short form of `make chaos-app`: one round of the faults, and more if evidence is missing."""

import pytest

from tests.faults.app.campaign import run

SECONDS_MAX = 1_800
"""Allows for the campaign's own bounds, which say more than a timeout does."""


@pytest.mark.timeout(SECONDS_MAX)
def test_the_application_bills_correctly_under_faults(tmp_path, campaign_seed):
    verdict = run(tmp_path, campaign_seed, seconds=0, report=print)

    assert verdict.violations == []
    assert verdict.missing == []
