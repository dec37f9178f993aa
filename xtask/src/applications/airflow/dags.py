"""Three DAGs that run every 20 seconds. One task of each is a process; the others only make work for schedulers."""

import os
import time
from datetime import datetime, timedelta, timezone
from pathlib import Path

from airflow.providers.standard.operators.empty import EmptyOperator
from airflow.providers.standard.operators.python import PythonOperator
from airflow.sdk import DAG

HOME = Path.home()
BEGIN = datetime.fromtimestamp(int((HOME / "begin").read_text()), timezone.utc)


def work(dag, logical_date):
    # Longer than a scheduler rests, so that the other two come to take the other tasks.
    time.sleep(3)
    key = f"{dag.dag_id} {int(logical_date.timestamp())}"
    with open(HOME / "journal", "a") as journal:
        journal.write(f"{int(time.time() * 1000)} {os.environ['INSTANCE']} done {key}\n")


for name in ["first", "second", "third"]:
    with DAG(name, start_date=BEGIN, schedule=timedelta(seconds=20), catchup=True, max_active_runs=4):
        task = PythonOperator(
            task_id="work", python_callable=work, retries=2, retry_delay=timedelta(seconds=5)
        )
        EmptyOperator(task_id="begin") >> [task, EmptyOperator(task_id="beside")] >> EmptyOperator(task_id="end")
