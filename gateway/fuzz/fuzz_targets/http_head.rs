//! Fuzz target `http_head`, found through `gateway::fuzz`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    gateway::fuzz::target("http_head").expect("a target")(input);
});
