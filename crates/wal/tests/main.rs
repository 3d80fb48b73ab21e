//! The tests of the log, on real and on faulty files.

mod corruption_points;
mod crash_points;
mod leftovers;
mod support;

mod allocation;
mod corruption;
mod crash;
mod groups;
mod log;
mod log_repair;
mod old_bytes;
mod overlay;
mod space;
