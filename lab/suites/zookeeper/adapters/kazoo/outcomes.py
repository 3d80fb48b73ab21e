"""A plugin for pytest that appends the outcome of each test to the file $OUTCOMES.

pytest's own reports appear at the end, so a run that is killed would leave none.
"""

import os

phases = []


def pytest_runtest_logreport(report):
    phases.append(report.outcome)
    if report.failed:
        print(f"\n== {report.nodeid} failed\n{report.longreprtext}", flush=True)


def pytest_runtest_logfinish(nodeid):
    outcome = next((worst for worst in ("failed", "skipped") if worst in phases), "passed")
    phases.clear()
    with open(os.environ["OUTCOMES"], "a") as file:
        print(nodeid.removeprefix("kazoo/tests/"), outcome, file=file)
