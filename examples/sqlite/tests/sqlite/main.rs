//! Tests of the database.

mod processes;
mod simulation;
