//! libFuzzer's entry point for the target `grpc`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| jangada_fuzz::grpc::check(data));
