//! Tests of the real program `sharded`, and of its balancer.

mod balancer;
mod demo;
mod operator;
