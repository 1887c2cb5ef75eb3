"""A DAG with mapped tasks, a task that succeeds on its retry, and a shell task."""

from datetime import timedelta

from airflow.providers.standard.operators.bash import BashOperator
from airflow.sdk import dag, task


@dag(schedule=None, is_paused_upon_creation=False)
def squares():
    @task
    def square(number):
        return number * number

    @task(retries=1, retry_delay=timedelta(seconds=1))
    def total(numbers, ti=None):
        if ti.try_number == 1:
            raise ConnectionError("the first try fails")
        return sum(numbers)

    result = total(square.expand(number=[1, 2, 3]))
    BashOperator(task_id="report", bash_command=f"echo total={result}") << result


squares()
