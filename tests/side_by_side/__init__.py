"""Tests with the previous release: its clients keep working, and its services are refused.

The JSON file is a recording of that release. Record the next release before it is published:

    .venv/bin/python -m tests.side_by_side.record .venv/bin/python tests/side_by_side/NAME.json
"""
