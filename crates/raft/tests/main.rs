//! The tests of the consensus module: the paper, scripts and random schedules.

mod harness;

mod paper;
mod paper_membership;
mod safety;
mod scripts;
