"""The expiry times and warnings of the broker's certificates."""

from datetime import UTC, datetime

import pytest
import trustme

from tests.support.logged import logged
from tq.broker.auth.expiry import check_expiry
from tq.config import ApiSection, BrokerConfig

EXPIRY = datetime(2040, 1, 31, tzinfo=UTC)


def config_with(path):
    return BrokerConfig(api=ApiSection(enable_tls=True, tls_cert_path=str(path)))


@pytest.mark.parametrize(("days_left", "verbs"), [(31, []), (29, ["expires"]), (-1, ["expired"])])
def test_the_earliest_expiry_in_a_file_counts(tmp_path, days_left, verbs):
    ca, path = trustme.CA(), tmp_path / "chain.pem"
    leaf = ca.issue_cert("a", not_after=EXPIRY)
    path.write_bytes(ca.cert_pem.bytes() + leaf.private_key_and_cert_chain_pem.bytes())

    with logged() as log:
        found = check_expiry(config_with(path), int(EXPIRY.timestamp() - days_left * 86_400) * 1000)

    assert found == {"api.tls_cert_path": EXPIRY.timestamp()}
    assert [line["message"] for line in log.lines()] == [
        f"a certificate in {path} {verb} on 2040-01-31; renew it and send SIGHUP" for verb in verbs
    ]


def test_an_unreadable_file_is_only_a_warning(tmp_path):
    with logged() as log:
        assert check_expiry(config_with(tmp_path / "missing"), 0) == {}

    assert len(log.lines("certificate_expiry_unknown")) == 1
