//! Runs the chosen histories of one member.

use crate::chosen;

#[test]
fn a_response_to_an_earlier_process_completes_no_read() {
    chosen::a_response_to_an_earlier_process_completes_no_read();
}

#[test]
fn entries_read_for_an_earlier_send_credit_are_not_sent() {
    chosen::entries_read_for_an_earlier_send_credit_are_not_sent();
}

#[test]
fn a_durable_entry_can_be_overwritten_before_it_is_committed() {
    chosen::a_durable_entry_can_be_overwritten_before_it_is_committed();
}

#[test]
fn a_leader_names_the_recovery_target_once_the_others_have_committed_it() {
    chosen::a_leader_names_the_recovery_target_once_the_others_have_committed_it();
}

#[test]
fn the_log_is_purged_up_to_the_persisted_state() {
    chosen::the_log_is_purged_up_to_the_persisted_state();
}
