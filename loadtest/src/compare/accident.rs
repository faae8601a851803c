//! `loadtest compare --accident`: a holder meets with an accident between reading a row of a real
//! database and writing it, the next holder writes first, and then the first one writes all the
//! same. It counts the writes that are lost by that, for each way of taking a lock.
//!
//! All servers are started for it, anew for each accident of each system; all holders are
//! processes.

pub mod forwarder;
pub mod holder;
pub mod report;
mod scene;
mod service;
pub mod system;

use std::path::Path;

use clap::ValueEnum as _;
use lockd_demo::keeper::{KeepOptions, Keeper, Kept};
use lockd_demo::names::Named as _;

use super::{CompareArgs, CompareError};
use crate::bench::servers::reason;
use crate::report::files::{self, WriteError};
use report::{Accidents, Row};
use scene::Scene;
use system::{Accident, System};

/// Plays every accident with every system.
///
/// # Errors
/// [`CompareError`], if there is no database for the rows. An accident that could not be played is
/// in the result, with the reason, and so are lost writes.
pub async fn compare(arguments: &CompareArgs, program: &Path) -> Result<Accidents, CompareError> {
    let directory = files::temporary_directory(None)?;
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
            rows.push(Row::new(system, accident, played));
        }
    }
    let ttl = arguments.ttl;
    Ok(Accidents::new(rows, trials, ttl, arguments.names_peers()))
}
