"""Each Node package installs the same versions every time, from whichever registry the developer uses."""

import json

import pytest

from tests.static.sources import name_of, sources, text_of

pytestmark = pytest.mark.parametrize("manifest", sources("*/package.json"), ids=name_of)


def locked_packages(manifest):
    return json.loads(text_of(manifest.with_name("package-lock.json")))["packages"]


def test_the_lock_file_agrees_with_the_manifest(manifest):
    declared = json.loads(text_of(manifest))
    locked = locked_packages(manifest)[""]

    for field in ("version", "dependencies", "devDependencies"):
        assert locked.get(field) == declared.get(field), "run `npm install --package-lock-only`"


def test_the_lock_file_has_no_download_addresses(manifest):
    assert "omit-lockfile-registry-resolved=true" in text_of(manifest.with_name(".npmrc"))
    assert [
        name for name, each in locked_packages(manifest).items() if "://" in each.get("resolved", "")
    ] == []
