"""Merging pushes with reads that may be older than they are."""

from tq.client.changes import KeyView
from tq.messages import KvChange, KvItem


def item(field, revision):
    return KvItem("k", field, b"%d" % revision, revision, 0, False)


def read(view, *items):
    view.begin_read()
    return [change for each in items for change in view.on_item(each)] + view.end_read()


def test_second_read_reports_only_the_differences():
    view = KeyView("k")
    read(view, item("same", 1), item("changed", 2), item("gone", 3))

    assert read(view, item("changed", 4), item("same", 1)) == [("k", "changed", b"4"), ("k", "gone", None)]


def test_push_during_a_read_wins_over_the_page():
    view = KeyView("k")
    view.begin_read()

    assert view.on_push(KvChange("k", "a", b"5", 5)) == [("k", "a", b"5")]
    assert view.on_push(KvChange("k", "b")) == []
    assert view.on_item(item("a", 1)) + view.on_item(item("b", 2)) + view.end_read() == []


def test_key_deleted_during_a_read_is_not_revived_by_the_page():
    view = KeyView("k")
    view.begin_read()
    view.on_item(item("a", 1))

    assert view.on_push(KvChange("k", None)) == [("k", "a", None)]
    assert view.on_push(KvChange("k", "c", b"9", 9)) == [("k", "c", b"9")]
    assert view.on_item(item("b", 2)) + view.end_read() == []
