//! libFuzzer's entry point for the target `config`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| jangada_fuzz::config::check(data));
