//! Fuzz target `server_url`, found through `gateway::fuzz`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    gateway::fuzz::target("server_url").expect("a target")(input);
});
