"""The output of `shoal simulate`: figures, curves, a plot and progress messages."""

from __future__ import annotations

import json

import pytest
from shoal.gossip import Settings
from shoal.gossip.simulator import trial

PLAN = trial.TrialParameters(nodes=24, settings=Settings.lan(), loss=0.05, crashes=2, seed=3)


@pytest.fixture(scope="module")
def report():
    return trial.run_trial(PLAN)


def test_the_summary_is_valid_json_and_counts_all_crashes_as_detected(report):
    found = trial.summarize_report(report)
    assert json.loads(json.dumps(found)) == found
    assert found["unnoticed"] == found["falsely_dead"] == 0
    assert found["crashed"] == 2
    assert found["first_suspected_p50_s"] < found["noticed_p50_s"] <= found["all_noticed_last_s"]


def test_each_curve_rises_monotonically_to_100_percent(report):
    for points in trial.dissemination_curves(report).values():
        shares = [share for _, share in points]
        assert shares == sorted(shares)
        assert shares[-1] == 1.0


def test_plot_has_one_text_row_for_each_curve_point(report):
    lines = trial.plot_curves(report)
    assert len(lines) == sum(len(points) + 1 for points in trial.dissemination_curves(report).values())
    assert lines[-1].endswith("#" * 40)


def test_progress_names_the_phases_in_order():
    told = []
    trial.run_trial(PLAN, lambda phase, seconds: told.append((phase, seconds)))
    assert list(dict.fromkeys(phase for phase, _ in told)) == ["start", "change", "rest", "crash"]
    assert [seconds for _, seconds in told] == sorted(seconds for _, seconds in told)


def test_simulation_of_a_large_cluster_skips_the_join_phase():
    report = trial.run_trial(
        trial.TrialParameters(nodes=trial.MAX_STARTED + 1, settings=Settings.local(), crashes=1, seed=1)
    )
    assert report.complete_after is None
    assert report.unnoticed == report.false_failures == 0


def test_simulation_without_crashes_has_an_empty_crash_detection_curve():
    report = trial.run_trial(trial.TrialParameters(nodes=4, settings=Settings.lan(), crashes=0, seed=1))
    assert trial.dissemination_curves(report)["crash_noticed"] == []
    assert trial.summarize_report(report)["noticed_p50_s"] is None
