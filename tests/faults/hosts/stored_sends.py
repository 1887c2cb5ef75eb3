"""Compares what senders were told with what the cluster has stored."""

PAGE_TASKS = 1000


def check_senders(site, senders):
    """Stop the senders, and return the violations of all."""
    for sender in senders:
        sender.stop()
    with site.operator() as operator:
        return [
            f"{sender.name}: {violation}"
            for sender in senders
            for violation in violations(sender.sends(), _stored_ids(operator, sender.name), sender.form)
        ]


def violations(sends, stored_ids, form="listed"):
    """Judge all calls of one sender by the ids in its queue, oldest first.

    A task must follow each one that was acknowledged before its call began. Overlapping calls have no order.
    """
    found = []
    acknowledged = {each.task_id: each for each in sends if not each.error}
    if errors := [each.error for each in sends if each.error and not _is_documented(each.error, form)]:
        found.append(f"{len(errors)} sends failed, the first with {errors[0]}")
    if lost := acknowledged.keys() - set(stored_ids):
        found.append(f"{len(lost)} acknowledged tasks are missing, such as {min(lost)}")
    # A failed call may have stored its task.
    if len(stored_ids) > len(sends) - len(lost):
        found.append(f"{len(sends) - len(lost)} sends stored {len(stored_ids)} tasks")
    latest_began_s = 0.0
    for send in filter(None, map(acknowledged.get, stored_ids)):
        if send.ended_s < latest_began_s:
            return [*found, f"{send.task_id} is stored after a task that was sent later"]
        latest_began_s = max(latest_began_s, send.began_s)
    return found


def _is_documented(error, form):
    """A certificate that is not trusted is final at an address with a single endpoint."""
    return form == "balanced" and "certificate has expired" in error


def _stored_ids(operator, queue):
    newest_first = []
    cursor = 0
    while True:
        page = operator.list_tasks(queue=queue, limit=PAGE_TASKS, cursor=cursor)
        newest_first += [each.task_id for each in page.tasks]
        if not (cursor := page.next_cursor):
            return newest_first[::-1]
