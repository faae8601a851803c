//! Fuzz target `lock_service`, found through `gateway::fuzz`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    gateway::fuzz::target("lock_service").expect("a target")(input);
});
