//! A replicated SQLite database. `README.md` explains it.

pub mod database;
pub mod http;
pub mod sql;
