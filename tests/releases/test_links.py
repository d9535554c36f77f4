"""The links in the alerts and messages of earlier releases lead to a page and a heading of today's manual."""

import re

from tests.docs.blocks import ROOT
from tests.docs.links import is_broken_link

from .released_alerts import ARCHIVES, read_released

IN_MESSAGES = {("docs/fleet-maintenance.md", "")}  # the warning about a cloned host


def test_released_links_resolve():
    rules = "".join(read_released(commit, "alerts.yml") for commit in ARCHIVES)
    in_alerts = set(re.findall(r"(docs/[\w/-]+\.md)(?:#([\w-]+))?", rules))
    assert in_alerts
    assert not [(page, heading) for page, heading in in_alerts | IN_MESSAGES if is_broken_link(ROOT / page, heading)]
