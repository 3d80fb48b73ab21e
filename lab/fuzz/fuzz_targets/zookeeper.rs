//! libFuzzer's entry point for the target `zookeeper`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| jangada_fuzz::zookeeper::check(data));
