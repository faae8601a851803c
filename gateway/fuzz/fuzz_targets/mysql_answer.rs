//! Fuzz target `mysql_answer`, found through `gateway::fuzz`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    gateway::fuzz::target("mysql_answer").expect("a target")(input);
});
