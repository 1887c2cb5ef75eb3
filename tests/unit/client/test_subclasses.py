"""A client's new members leave an application's subclasses working."""

import pytest

from tq import AsyncClient, Client


@pytest.mark.parametrize("base", [Client, AsyncClient])
def test_a_subclass_keeps_its_own_attribute_named_published(base):
    class Recording(base):
        def __init__(self):
            super().__init__()
            self.published = []

    assert Recording().published == []
