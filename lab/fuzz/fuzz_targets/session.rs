//! libFuzzer's entry point for the target `session`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| jangada_fuzz::session::check(data));
