//! libFuzzer's entry point for the target `world_schedule`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| jangada_fuzz::world_schedule::check(data));
