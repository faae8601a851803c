//! Fuzz target `postgres_dialog`, found through `gateway::fuzz`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    gateway::fuzz::target("postgres_dialog").expect("a target")(input);
});
