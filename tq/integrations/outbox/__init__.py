"""What the transactional outboxes for Django and SQLAlchemy share.

A row's *keys* are its task's `ordered` and `debounce` keys. Five rules keep a key's tasks in commit order.
They need no column and no lock in the application's transactions, and a row without keys skips all but the
first.

1. A row is written in the application's transaction, and deleted only after the broker has its task.
2. The last step of a transaction gives its rows with keys new ids, in the order of their sends. So if one
   transaction commits before another starts to commit, its ids are lower. SQLite has one writer at a time,
   and needs this step only if the rows were inserted in another order.
3. A row is submitted only behind every visible row that has a lower id and one of its keys: that row is
   either deleted or earlier in the same submit. The relay checks this after it has read the row, when all
   that committed before it is visible. Rows that wait do not keep a relay from the rows after them.
4. Only one relay at a time submits a debounced row. The broker ignores a repeated id, but does not remember
   the id of a send that it collapsed, so a late repeat would replace newer arguments.
5. For the same reason, a debounce key is in one submit at most until the deletes are committed. A repeat
   after a crash then ends with the newest arguments too.

`ordering` decides rule 3, `relay` applies 3 to 5, and each framework's `storage` module applies 2.
"""
