//! Cells with failing disks, lost data, invalid input or abusive clients.

mod abuse;
mod bad_input;
mod bugs_of_others;
mod data_directories;
mod failing_disks;
mod loss;
pub(crate) mod outdated_data;
mod self_checks;
mod survival;
