//! The gateway with real lock services: lockd, etcd and ZooKeeper.

pub(crate) mod etcd;
pub(crate) mod etcd_guide;
mod foreign_marks;
mod listed_cells;
mod lockd;
mod logins;
mod restoring;
mod several_cells;
mod writers;
pub(crate) mod zookeeper;
mod zookeeper_guide;
