//! Tests of whole replicas: through their interface, in cells of several, and in the seeded
//! simulation.

mod catchup;
mod cell;
mod deposed;
mod far_behind;
mod interface;
mod membership;
mod planted;
mod retransmission;
mod simulation;
mod spliced;
mod topologies;
