//! The long checks, for which a run of all layers has no time.
//!
//! Each takes about ten seconds or more on two cores, and its group has other checks. Some as long stay out of this list:
//! those that CI must not be without, such as `early::nothing_acknowledged_is_lost`.

use clap::ValueEnum;

/// Which of the cluster checks to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Length {
    /// All but the long ones.
    Short,
    /// Only the long ones.
    Long,
    /// Both.
    Any,
}

impl Length {
    /// The word for it on a command line of this program.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Short => "short",
            Self::Long => "long",
            Self::Any => "any",
        }
    }

    pub(super) fn fits(self, check: &str) -> bool {
        self == Self::Any || (self == Self::Long) == LONG.contains(&check)
    }
}

/// Their full names.
pub const LONG: &[&str] = &[
    "addresses::names_nobody_can_look_up",
    "backups::dumped_and_loaded",
    "balancing::behind_pgbouncer",
    "catching_up::an_open_transaction_makes_another_node_the_donor",
    "catching_up::what_was_missed_waits_on_the_donor",
    "catching_up::who_is_included_keeps_its_stream",
    "changed_names::values_that_cannot_be_written",
    "checking::same_after_a_node_came_back",
    "commit_retries::nor_one_that_returns_slowly",
    "continuous::ended_sessions_hold_up_nobody",
    "continuous::gives_way",
    "continuous::keys_of_all_types",
    "continuous::locked_tables_hold_up_nobody",
    "continuous::no_function_hides_its_table",
    "continuous::old_findings_are_no_alarm",
    "continuous::slow_parts_hold_up_nobody",
    "early::a_standby_hides_nothing",
    "failing::cut_off_and_made_anew",
    "failover::nobody_is_left_out_of_a_busy_machine",
    "joining::copied_before_commits_are_durable",
    "joining::numbers_come_back",
    "joining::two_are_dropped_in_a_row",
    "joining::who_replaces_looks_before_it_drops",
    "joining::wrong_steps_are_refused",
    "keyless::more_rows_than_a_peer_remembers",
    "large::copy_a_million",
    "last_moment::a_name_that_others_want",
    "leaving::leaves_with_transactions_in_doubt",
    "leaving::old_versions_are_updated",
    "mix_ups::a_node_is_replaced_only_if_it_can_be",
    "mix_ups::a_strangers_standby_is_not_promoted",
    "mix_ups::a_working_node_is_not_overwritten",
    "mix_ups::two_moves_are_told_apart",
    "monitoring::prometheus_sees_it",
    "moving_in::what_others_commit_is_not_pulled_again",
    "mtmctl::joins_and_replaces",
    "mtmctl_rights::rows_without_a_key_are_found_again",
    "neighbours::however_it_fails",
    "notify::also_who_listened_before_the_cluster",
    "older_state::copy_started_elsewhere",
    "overtaken::by_a_change_that_is_drawn",
    "overtaken::by_other_names_of_what_it_needs",
    "overtaken::by_other_names_within_its_constants",
    "own_obstacles::one_for_which_a_rewritten_value_is_too_large",
    "partition::a_server_without_postmaster_keeps_its_promises",
    "partition::no_old_reads_of_what_one_has_acknowledged_that_is_cut_off",
    "partition::no_old_reads_when_one_is_not_heard",
    "partition::so_are_all_other_connections",
    "partition::who_comes_back_puts_out_nobody",
    "peers::killed_one_after_the_other",
    "peers::one_lets_in_and_does_not_answer",
    "peers::restarted_in_another_order",
    "prepared_locks::a_new_node_is_refused_before_sequences_are_locked",
    "queue_heads::also_with_other_locks",
    "referee::a_copy_gets_no_grant",
    "referee::referee_away",
    "repairs::generated_columns_are_made_anew",
    "repairs::indexes_of_partitions_are_made_anew",
    "repairs::many_differences_hide_no_guard",
    "repairs::tables_are_made_anew",
    "repairs::types_are_made_anew",
    "replay::everything_in_its_order",
    "replay::stopped_in_the_middle",
    "replay::the_monitor_is_terminated",
    "reused_addresses::a_stranger_has_lost_no_log",
    "reused_addresses::no_slot_of_another_cluster_is_read",
    "reused_addresses::nobody_is_dropped_for_a_namesake",
    "rings::of_all_kinds",
    "row_orders::equal_statements_take_turns",
    "schema_details::members_that_are_other_roles",
    "schema_details::scripts_of_contrib",
    "schema_races::attributes_that_follow_others",
    "schema_races::expressions_and_comments",
    "schema_races::names_that_are_gone",
    "schema_races::pairs_by_lot",
    "schema_races::what_a_role_owns",
    "schema_races::what_no_schema_has",
    "settings::databases_that_differ",
    "settings::peers_that_cannot_be_nodes",
    "standby::a_failed_promotion_takes_nobody_out",
    "standby::a_synchronous_one_waits_not_for_itself",
    "standby::ready_whatever_the_owner_sets",
    "standstill::locks_of_one_client",
    "twophase::members_come_back_meanwhile",
];
