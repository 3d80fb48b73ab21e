//! libFuzzer's entry point for the target `stored`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| jangada_fuzz::stored::check(data));
