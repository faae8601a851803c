//! `loadtest compare --accident`: a lock holder suffers a fault (an "accident") between reading a
//! row of a real database and writing it. The next holder writes first, and the first holder then
//! writes anyway. Counts the resulting lost writes for each way of taking a lock.
//!
//! New servers are started for each accident of each system. All holders are processes.

pub mod holder;
pub mod report;
mod scene;
mod service;
pub mod system;

use std::path::Path;

use clap::ValueEnum as _;
use lockd_harness::keeper::{KeepOptions, Keeper, Kept};
use lockd_harness::names::Named as _;

use super::{CompareArgs, CompareError};
use crate::output::{self, WriteError};
use crate::peer::servers::reason;
use report::{Accidents, Row};
use scene::Scene;
use system::{Accident, System};

/// Injects every kind of fault into the lock holders of every compared system.
///
/// # Errors
/// [`CompareError`], if there is no database for the rows. The result contains lost writes, and the
/// reason for each fault that could not be injected.
pub async fn compare(arguments: &CompareArgs, program: &Path) -> Result<Accidents, CompareError> {
    let directory = output::temporary_directory(None)?;
    let options = KeepOptions::default();
    let data = Keeper::start(program, directory.path(), Kept::Postgres, &options).await;
    let data = data.map_err(|error| CompareError::NoDatabase(reason(error)))?;
    let accidents = match arguments.accidents.as_slice() {
        [] => Accident::value_variants(),
        chosen => chosen,
    };
    let trials = arguments.trials;
    let mut rows = Vec::new();
    for &accident in accidents {
        for system in arguments.peers().into_iter().flat_map(System::of) {
            eprintln!("{}: {}", accident.name(), system.name());
            let place = directory.path().join(format!("scene-{}", rows.len()));
            std::fs::create_dir(&place).map_err(|source| WriteError {
                path: place.clone(),
                source,
            })?;
            let scene = Scene {
                program,
                directory: &place,
                system,
                accident,
                trials: usize::try_from(trials).unwrap_or(1),
                ttl: arguments.ttl,
                data: data.url(),
            };
            let played = match accident.impossible(system) {
                Some(why) => Err(why.to_owned()),
                None => Box::pin(scene.play()).await,
            };
            let version = played.as_ref().ok().and_then(|(it, _)| it.clone());
            let mut row = Row::new(system, accident, played.map(|(_, trials)| trials));
            row.peer_version = version;
            rows.push(row);
        }
    }
    let ttl = arguments.ttl;
    Ok(Accidents::new(rows, trials, ttl, arguments.names_peers()))
}
