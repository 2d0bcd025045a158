"""The pause that a dry run times is that of the script."""

from unittest.mock import Mock

from stretto.joined.forecast.dry_run import _DryRun


def test_a_dry_run_looks_for_a_new_connection_within_a_fiftieth_of_a_second():
    """The first question comes on one, which only the next wait notices. That delay would count as a pause."""
    script = Mock(report=None, exit_code=None, gradients=None, question=None)
    script.wait.side_effect = lambda _: setattr(script, "exit_code", 0)
    _DryRun(script).wait_for_report()
    assert script.wait.call_args.args[0] <= 0.02
