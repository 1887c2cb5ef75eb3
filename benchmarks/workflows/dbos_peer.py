"""DBOS's side of the steps benchmark. DBOS is a library, so this runs in its application's processes."""

from __future__ import annotations

from dbos import DBOS, DBOSConfig


@DBOS.step()
def increment(number: int) -> int:
    return number + 1


@DBOS.workflow()
def count_to(steps: int) -> int:
    number = 0
    for _ in range(steps):
        number = increment(number)
    return number


def launch(database_url: str, executor_id: str, connections: int) -> None:
    config = DBOSConfig(
        name="bench",
        system_database_url=database_url,
        executor_id=executor_id,
        log_level="ERROR",
        sys_db_pool_size=connections,
        db_engine_kwargs={"pool_pre_ping": False},  # saves a round trip per transaction
    )
    DBOS(config=config)
    DBOS.launch()


def run(workflows: int, steps: int) -> list[int]:
    """Start the workflows in this process, which is faster than through a queue, and return their results."""
    handles = [DBOS.start_workflow(count_to, steps) for _ in range(workflows)]
    return [handle.get_result() for handle in handles]


def stop() -> None:
    DBOS.destroy()
