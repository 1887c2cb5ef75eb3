"""Python and Node share a directory or an S3 bucket of large values."""

import obstore
import pytest
from obstore.store import from_url

from lab.seaweedfs import ACCESS_KEY, BUCKET, PROGRAM, SECRET_KEY, S3Server
from tests.conformance.offloading import check_both_directions, check_wrong_and_lost, site


def test_a_directory_is_shared(tmp_path):
    directory, other = tmp_path / "values", tmp_path / "other"
    store = f'tq.directoryStore("{directory}")'

    def delete_objects():
        for path in directory.glob("[!.]*"):
            path.unlink()

    with site(tmp_path, directory.as_uri()) as shared:
        check_both_directions(shared, store)
        wrong = [
            (f'tq.directoryStore("{other}")', f"parked: the object store {other.as_uri()} may be the wrong")
        ]
        check_wrong_and_lost(shared, store, wrong, delete_objects)

        directory.rename(tmp_path / "unmounted")
        send = 'return relay.send({ text: "x".repeat(600_000) }).catch((error) => `${error}`);'
        assert "mount its volume" in shared.evaluate(store, send)
    assert not directory.exists()
    assert not other.exists()


@pytest.fixture
def server(monkeypatch):
    if not PROGRAM.exists():
        pytest.skip("SeaweedFS is not installed; `make seaweedfs` installs it")
    with S3Server() as started:
        for name, value in started.client_env.items():
            monkeypatch.setenv(name, value)
        yield started


def test_a_bucket_is_shared(server, tmp_path):
    def store(prefix="tq/", secret=SECRET_KEY):
        credentials = f'{{ accessKeyId: "{ACCESS_KEY}", secretAccessKey: "{secret}" }}'
        endpoint = server.client_env["AWS_ENDPOINT_URL"]
        options = (
            f'endpoint: "{endpoint}", region: "us-east-1", credentials: {credentials}, forcePathStyle: true'
        )
        return f'tq.s3Store(new S3({{ {options} }}), {{ bucket: "{BUCKET}", prefix: "{prefix}" }})'

    def delete_objects():
        objects = from_url(url)
        obstore.delete(objects, [each["path"] for each in objects.list().collect()])

    url = f"{server.url}/tq"
    with site(tmp_path, url) as shared:
        check_both_directions(shared, store())
        wrong = [
            (store(prefix="other"), f"parked: the object store {server.url}/other may be the wrong"),
            (store(secret="wrong"), f"parked: the object store {url} refuses access"),
        ]
        check_wrong_and_lost(shared, store(), wrong, delete_objects)
