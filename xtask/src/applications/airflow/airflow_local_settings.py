"""Airflow loads this into each of its processes. Whatever they log as an error goes into the journal."""

import logging
import os
from pathlib import Path

make_record = logging.getLogRecordFactory()


def noting(*arguments, **more):
    record = make_record(*arguments, **more)
    if record.levelno >= logging.ERROR:
        cause = record.exc_info[1] if record.exc_info else ""
        text = " ".join(f"{record.getMessage()} {cause}".split())[:300]
        with open(Path.home() / "journal", "a") as journal:
            journal.write(f"{int(record.created * 1000)} {os.environ['INSTANCE']} failed {text}\n")
    return record


logging.setLogRecordFactory(noting)
