//! Tests of the real program `sharded`.

mod demo;
mod operator;
