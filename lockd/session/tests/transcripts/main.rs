//! Generates the conformance transcripts that clients in other languages replay, and checks that
//! the committed files are current. `lockd/PROTOCOL.md` describes the format.
//!
//! The scripts exercise only the rules on that page. They leave out jitter and timer precision:
//! each step is either well before a timer or after its latest possible time.

#![allow(clippy::unwrap_used)]

mod recorder;
mod scripts;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// If this environment variable is set, the test rewrites the transcript files before it compares
/// them.
const UPDATE_VARIABLE: &str = "UPDATE_TRANSCRIPTS";

#[test]
fn committed_transcripts_match_the_session_core() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("transcripts");
    let mut generated = BTreeMap::new();
    for (name, script) in scripts::ALL {
        let mut recorder = recorder::Recorder::new();
        script(&mut recorder);
        generated.insert(format!("{name}.txt"), recorder.finish());
    }
    if std::env::var_os(UPDATE_VARIABLE).is_some() {
        for (name, text) in &generated {
            fs::write(directory.join(name), text).unwrap();
        }
    }
    for entry in fs::read_dir(&directory).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        let committed = fs::read_to_string(entry.path()).unwrap();
        assert_eq!(
            generated.remove(&name),
            Some(committed),
            "{name} is out of date: run this test with {UPDATE_VARIABLE}=1, then update \
             lockd/PROTOCOL.md and the other clients"
        );
    }
    assert!(generated.is_empty(), "missing: {:?}", generated.keys());
}
