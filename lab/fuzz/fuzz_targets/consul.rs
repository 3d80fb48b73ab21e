//! libFuzzer's entry point for the target `consul`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| jangada_fuzz::consul::check(data));
