"""The decoded key reports do not outlast their members for long."""

from types import SimpleNamespace

from shoal.agent.node.keys.document import KeyReport
from shoal.agent.node.keys.reports import MemberKeyReports
from shoal.gossip import Section, SectionKind


def member(number):
    section = Section(1, 1, b"", KeyReport(order=(0, b""), ids=(), document=None).encode())
    return SimpleNamespace(node_id=number.to_bytes(16), generation=1, sections={SectionKind.KEYS: section})


def test_key_report_cache_stays_small_under_churn_and_keeps_current_members():
    members = [member(0)]
    reports = MemberKeyReports(lambda: members)
    staying = reports.report_of(members[0])
    for number in range(1, 1000):
        members[1:] = [member(number)]
        assert reports.report_of(members[1]) == staying
    assert len(reports._decoded) < 100
    assert staying is not None
    assert reports.report_of(members[0]) is staying
