//! Runs the gateway's fuzz targets on their corpus and on mutants of it, without libFuzzer.
#![allow(clippy::unwrap_used, reason = "a panic fails the calling test")]

use std::path::{Path, PathBuf};

/// A fuzz target's name, and its function, which accepts arbitrary bytes.
pub type Target = (&'static str, fn(&[u8]));

/// Runs these targets, or only the one that `FUZZ_TARGET` names.
///
/// # Panics
/// If a target does, or has no corpus or no program for libFuzzer.
pub fn replay(targets: &[Target]) {
    let wanted = std::env::var("FUZZ_TARGET").ok();
    let is_wanted = |name: &str| wanted.as_deref().is_none_or(|wanted| wanted == name);
    for (name, target) in targets.iter().filter(|(name, _)| is_wanted(name)) {
        let program = project().join(format!("fuzz_targets/{name}.rs"));
        assert!(program.exists(), "{name}");
        let corpus = corpus(name);
        assert!(!corpus.is_empty(), "{name}");
        let mut dice = 1;
        for input in &corpus {
            target(input);
            for _ in 0..mutants() {
                target(&mutant(&mut dice, &corpus, input));
            }
        }
    }
}

/// Returns how many mutated copies of each corpus input to test: `FUZZ_MUTANTS`, or 3000.
fn mutants() -> u64 {
    let wanted = std::env::var("FUZZ_MUTANTS").ok();
    wanted.map_or(3000, |number| {
        number.parse().expect("FUZZ_MUTANTS is a number")
    })
}

/// Returns the directory of the package for libFuzzer.
#[must_use]
pub fn project() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../gateway/fuzz")
}

fn corpus(name: &str) -> Vec<Vec<u8>> {
    let directory = project().join("corpus").join(name);
    let files = std::fs::read_dir(&directory).expect("every target has a corpus");
    let mut paths: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    paths.sort();
    let read = paths.iter().map(|path| std::fs::read(path).unwrap());
    read.collect()
}

fn roll(dice: &mut u64) -> usize {
    lockd_protocol::random::next(dice) as usize
}

/// Mutates an input: changes, drops or repeats bytes, or splices in bytes of another input.
fn mutant(dice: &mut u64, corpus: &[Vec<u8>], of: &[u8]) -> Vec<u8> {
    let mut bytes = of.to_vec();
    for _ in 0..1 + roll(dice) % 4 {
        let at = roll(dice) % (bytes.len() + 1);
        let to = (at + roll(dice) % 9).min(bytes.len());
        match roll(dice) % 5 {
            0 => bytes.truncate(at),
            1 => drop(bytes.drain(at..to)),
            2 => {
                let part = bytes[at..to].to_vec();
                bytes.splice(at..at, part.repeat(1 + roll(dice) % 3));
            }
            3 => {
                let other = &corpus[roll(dice) % corpus.len()];
                let from = roll(dice) % (other.len() + 1);
                let upto = (from + roll(dice) % 40).min(other.len());
                bytes.splice(at..to, other[from..upto].iter().copied());
            }
            _ => bytes[at..to]
                .iter_mut()
                .for_each(|byte| *byte = roll(dice) as u8),
        }
    }
    bytes
}
