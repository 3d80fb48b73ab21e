//! libFuzzer's entry point for the target `wal_sealed`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| jangada_fuzz::wal_sealed::check(data));
