//! Fuzz target `postgres_startup`, found through `gateway::fuzz`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    gateway::fuzz::target("postgres_startup").expect("a target")(input);
});
