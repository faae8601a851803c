//! Fuzz target `postgres_startup`, defined in `gateway::fuzz`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    gateway::fuzz::target("postgres_startup").expect("a target")(input);
});
