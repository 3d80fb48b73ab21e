//! libFuzzer's entry point for the target `core_schedule`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| jangada_fuzz::core_schedule::check(data));
