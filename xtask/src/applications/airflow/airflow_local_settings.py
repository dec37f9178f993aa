"""Airflow loads this into each of its processes. Whatever they log as an error goes into the journal."""

import logging
import os
import sys
import time
from pathlib import Path

import structlog

# Airflow would take every other name for a setting.
__all__ = []

make_record = logging.getLogRecordFactory()
add_log_level = structlog.processors.add_log_level


def note(message, cause):
    if cause is True:
        cause = sys.exc_info()
    if isinstance(cause, tuple):
        cause = cause[1]
    text = " ".join(f"{message} {cause or ''}".split())[:300]
    with open(Path.home() / "journal", "a") as journal:
        journal.write(f"{int(time.time() * 1000)} {os.environ['INSTANCE']} failed {text}\n")


def noting_record(*arguments, **more):
    record = make_record(*arguments, **more)
    # One without a level is to become a copy of another.
    if (record.levelno or 0) >= logging.ERROR:
        note(record.getMessage(), record.exc_info)
    return record


def noting_event(logger, method, event):
    event = add_log_level(logger, method, event)
    # Records come by here, too, and are noted already.
    if event["level"] in ("error", "critical", "fatal") and "_record" not in event:
        note(event.get("event"), event.get("exc_info"))
    return event


# Libraries and some of Airflow use Python's logging; the rest uses structlog, which makes no records.
logging.setLogRecordFactory(noting_record)
structlog.processors.add_log_level = noting_event
