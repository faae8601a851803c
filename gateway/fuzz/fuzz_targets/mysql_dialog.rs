//! Fuzz target `mysql_dialog`, found through `gateway::fuzz`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    gateway::fuzz::target("mysql_dialog").expect("a target")(input);
});
