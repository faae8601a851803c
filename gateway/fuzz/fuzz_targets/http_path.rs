//! Fuzz target `http_path`, found through `gateway::fuzz`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    gateway::fuzz::target("http_path").expect("a target")(input);
});
