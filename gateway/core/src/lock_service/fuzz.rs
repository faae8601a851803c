//! The parsers of the lock services' messages, fed by fuzzers: see `gateway/fuzz`.

use std::fmt::Debug;

use lockd_protocol::client::{ClientFrame, NodeFrame};
use lockd_protocol::frame;
use lockd_protocol::limits::FRAME_PREFIX_BYTES;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::zookeeper;
use crate::fuzz_input::Target;

/// The fuzz targets of this crate, each with its name.
pub const TARGETS: [Target; 2] = [
    ("lock_service", lock_service),
    ("zookeeper_answer", zookeeper::fuzz::answer),
];

/// Checks that a decodable lockd frame survives a round trip. The first byte selects a client's
/// frame or a node's.
fn lock_service(input: &[u8]) {
    match input.split_first() {
        Some((0, frame)) => same_again::<ClientFrame>(frame),
        Some((_, frame)) => same_again::<NodeFrame>(frame),
        None => {}
    }
}

fn same_again<T: Serialize + DeserializeOwned + PartialEq + Debug>(frame: &[u8]) {
    let Ok(message) = frame::decode::<T>(frame) else {
        return;
    };
    let mut written = Vec::new();
    if frame::encode(&message, &mut written).is_ok() {
        let payload = written.get(FRAME_PREFIX_BYTES..).unwrap_or_default();
        assert_eq!(frame::decode::<T>(payload), Ok(message));
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_parser_survives_its_corpus_and_mutants_of_it() {
        lockd_testbed::fuzz::replay(&super::TARGETS);
    }
}
