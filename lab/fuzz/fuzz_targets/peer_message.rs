//! libFuzzer's entry point for the target `peer_message`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| jangada_fuzz::peer_message::check(data));
