//! Fuzz targets: one function for each parser of bytes that a client or a server sends, and one
//! for the URLs of servers.
//!
//! Each takes any bytes, must end soon, and checks more than that nothing panics: bytes that the
//! gateway does not remove pass unchanged, and the result does not depend on how the input is
//! split. `gateway/fuzz` runs them under libFuzzer; each crate's tests run its own on their
//! corpus and on mutants of it, to catch regressions.

mod server_url;

use gateway_core::fuzz_input::Target;

/// The fuzz targets of this crate, each with its name.
pub const TARGETS: [Target; 1] = [("server_url", server_url::url)];

/// Returns the fuzz target with this name, of any of the gateway's crates.
#[cfg(feature = "fuzz")]
#[must_use]
pub fn target(name: &str) -> Option<fn(&[u8])> {
    let all = [
        &TARGETS[..],
        &gateway_core::lock_service::fuzz::TARGETS,
        &gateway_http::fuzz::TARGETS,
        &gateway_mysql::fuzz::TARGETS,
        &gateway_postgres::fuzz::TARGETS,
        &gateway_redis::fuzz::TARGETS,
    ];
    let (_, target) = all.into_iter().flatten().find(|it| it.0 == name)?;
    Some(*target)
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_parser_survives_its_corpus_and_mutants_of_it() {
        lockd_testbed::fuzz::replay(&super::TARGETS);
    }

    /// Each crate's replay checks the other direction.
    #[test]
    fn every_parser_has_a_fuzz_target() {
        let project = lockd_testbed::fuzz::project();
        let manifest = std::fs::read_to_string(project.join("Cargo.toml")).unwrap();
        let tables = [
            include_str!("fuzz.rs"),
            include_str!("../core/src/lock_service/fuzz.rs"),
            include_str!("../http/src/fuzz.rs"),
            include_str!("../mysql/src/fuzz.rs"),
            include_str!("../postgres/src/fuzz.rs"),
            include_str!("../redis/src/fuzz.rs"),
        ]
        .concat();
        for file in std::fs::read_dir(project.join("fuzz_targets")).unwrap() {
            let file = file.unwrap().path();
            let name = file.file_stem().unwrap().display();
            assert!(tables.contains(&format!("(\"{name}\", ")), "{name}");
            assert!(manifest.contains(&format!("name = \"{name}\"")), "{name}");
        }
    }
}
