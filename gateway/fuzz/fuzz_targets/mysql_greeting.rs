//! Fuzz target `mysql_greeting`, found through `gateway::fuzz`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    gateway::fuzz::target("mysql_greeting").expect("a target")(input);
});
