//! Fuzz target `postgres_statement`, found through `gateway::fuzz`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    gateway::fuzz::target("postgres_statement").expect("a target")(input);
});
