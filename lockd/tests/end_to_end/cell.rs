//! A cell's own state through its creation, snapshots, restarts and upgrades.

mod first_token;
mod handing_over;
mod old_peers;
mod old_releases;
mod prefix_tables;
mod snapshots;
mod upgrading;
