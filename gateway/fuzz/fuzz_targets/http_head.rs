//! Fuzz target `http_head`, defined in `gateway::fuzz`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    gateway::fuzz::target("http_head").expect("a target")(input);
});
