//! Tests the database as processes, and in the simulator.

mod processes;
mod simulation;
