"""The slow tests that `make test` runs, so that it tries each capability of the README from end to end."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

TESTS = {
    "--hosts, --copy, --output": "test_the_quick_start_copies_the_project_to_hosts_trains_and_fetches_the_model",
    "--install": "test_hosts_that_lack_stretto_get_it_once_and_the_training_does_not_run_in_its_environment",
    "join without ssh": "test_machines_meet_by_an_invitation_in_advance_and_outlive_their_terminals",
    "the same model, under each framework and in a plain loop": "test_the_all_reduce_trains_the_model_of_one_machine",
    "a machine fails and returns": "test_under_trainer_a_failure_changes_nothing",
    "turns": "test_each_machine_loads_and_computes_its_part_and_each_loop_counts_all",
    "spares": "test_a_spare_has_the_trainers_files_and_none_of_their_earlier_versions",
    "one machine": "test_a_loop_that_shuffles_by_itself_keeps_its_order",
    "rounded gradients": "test_rounded_gradients_stay_close_to_the_script_alone",
    "local steps": "test_with_local_steps_each_batch_is_computed_once_and_checkpoints_have_the_shared_weights",
    "divided epochs": "test_each_sample_is_in_the_weights_once_for_each_epoch",
    "divided loading": "test_a_machine_loads_only_its_own_micro_batches",
    "divided evaluation": "test_each_machine_evaluates_a_part_and_gets_the_metrics_of_all_samples",
    "TRL, and divided generation": "test_grpo_with_fixed_completions_has_the_weights_of_the_script_alone",
    "--resume": "test_a_resume_is_exact_under_all_reduce",
    "the forecast": "test_the_forecast_names_the_division_that_the_run_chooses",
    "a loop needs no resume code": "test_a_restarted_loop_neither_computes_nor_loads_nor_prints_its_finished_steps",
    "the dashboard": "test_the_page_of_joined_machines_shows_a_loss_and_a_return",
    "the three calls of the library": "test_the_quick_start_trains_in_two_agents",
    "the methods of the library": "test_each_command_of_the_library_trains",
    "DDP scripts": "test_allreduce_on_two_machines_gives_the_parameters_of_torchrun_bit_for_bit",
    "an agent fails": "test_when_an_agent_is_killed_no_step_and_no_sample_is_lost",
    "checkpoints": "test_resuming_with_another_batch_size_trains_the_remaining_samples",
}


def mark_smoke_tests(items: Sequence[pytest.Item]) -> None:
    """Mark the cases of these tests as ``smoke``. Cases that are proofs stay proofs.

    Those of ``stretto join`` share a worker, so that only one has to import the frameworks.
    """
    for item in items:
        if item.name.partition("[")[0] in TESTS.values():
            item.add_marker("smoke")
            if item.path.parent.name == "joined" and not item.get_closest_marker("proof"):
                item.add_marker(pytest.mark.xdist_group("joined capabilities"))
