//! Fuzz target `redis_reply`, found through `gateway::fuzz`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    gateway::fuzz::target("redis_reply").expect("a target")(input);
});
