"""The role that this process's clients announce to the broker."""

_role = "client"


def declare_worker_process() -> None:
    """Tell the broker that this process runs tasks. It applies to later connections, also after a fork.

    A broker that is short of disk space then still accepts the submits and puts that those tasks make.
    """
    global _role
    _role = "worker"


def process_role() -> str:
    return _role
