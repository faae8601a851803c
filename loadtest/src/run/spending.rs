//! CPU and memory use of the nodes, the clients and the rest of the machine during a run.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::machine::{self, CpuMeter};

/// A running measurement of resource use.
pub struct Meter {
    servers: Vec<Server>,
    client: Duration,
    machine: Duration,
}

struct Server {
    pid: u32,
    meter: CpuMeter,
    /// The server's CPU time from the start of the measurement to the last sample.
    spent: Duration,
}

#[derive(Clone, Debug)]
pub struct Spent {
    /// CPU time of each server process with its descendants, by process ID.
    pub cpu_by_pid: BTreeMap<u32, Duration>,
    /// CPU time of all nodes; `None` if their process IDs are unknown.
    pub servers_cpu: Option<Duration>,
    /// Memory of all nodes, bytes.
    pub servers_memory: Option<u64>,
    /// CPU time of the load generator's process, which runs the clients.
    pub client_cpu: Duration,
    /// Memory of the load generator's process, in bytes.
    pub client_memory: u64,
    /// CPU time of all processes on this machine other than the servers and the load generator.
    pub others_cpu: Duration,
}

/// CPU time per acquire-release cycle, in microseconds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Cpu {
    /// CPU time of all nodes together; unknown if the load test did not start them and no pids were
    /// given.
    pub servers: Option<f64>,
    pub client: f64,
}

/// The parts of [`Cpu::servers`] in a workload that writes, microseconds for each cycle.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServerCpu {
    /// CPU time of the lock service's nodes; unknown if the load test did not start them.
    pub nodes: Option<f64>,
    pub gateway: f64,
    /// CPU time of the database server; unknown if the load test did not start it. The embedded
    /// store counts as part of the gateway.
    pub database: Option<f64>,
}

impl Spent {
    /// Splits the servers' CPU time among gateway, database and lock service. Every process other
    /// than `gateway` and `database` belongs to the lock service.
    #[must_use]
    pub fn split(
        &self,
        gateway: u32,
        database: Option<u32>,
        per_cycle: impl Fn(Duration) -> f64,
    ) -> ServerCpu {
        let mut rest = self.cpu_by_pid.clone();
        let gateway = rest.remove(&gateway).unwrap_or_default();
        let database = database.and_then(|pid| rest.remove(&pid));
        ServerCpu {
            nodes: (!rest.is_empty()).then(|| per_cycle(rest.values().sum())),
            gateway: per_cycle(gateway),
            database: database.map(per_cycle),
        }
    }
}

impl Meter {
    /// Starts measuring the nodes with these process IDs.
    #[must_use]
    pub fn begin(pids: &[u32]) -> Meter {
        let server = |&pid: &u32| Server {
            pid,
            meter: CpuMeter::start(pid),
            spent: Duration::ZERO,
        };
        Meter {
            servers: pids.iter().map(server).collect(),
            client: machine::own_cpu(),
            machine: machine::machine_cpu(),
        }
    }

    /// Samples the nodes' CPU time. Call before killing a node, whose counter disappears with it.
    pub fn look(&mut self) {
        for server in &mut self.servers {
            server.spent = server.spent.max(server.meter.spent());
        }
    }

    #[must_use]
    pub fn end(mut self) -> Spent {
        self.look();
        let servers_cpu: Duration = self.servers.iter().map(|it| it.spent).sum();
        let client_cpu = machine::own_cpu().saturating_sub(self.client);
        let whole = machine::machine_cpu().saturating_sub(self.machine);
        let known = !self.servers.is_empty();
        let memory = self.servers.iter().map(|s| machine::memory_of(s.pid));
        Spent {
            cpu_by_pid: self.servers.iter().map(|it| (it.pid, it.spent)).collect(),
            servers_cpu: known.then_some(servers_cpu),
            servers_memory: known.then(|| memory.sum()),
            client_cpu,
            client_memory: machine::memory_of(std::process::id()),
            others_cpu: whole.saturating_sub(servers_cpu + client_cpu),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_usage_is_unknown_without_pids() {
        let spent = Meter::begin(&[]).end();
        assert_eq!(spent.servers_cpu, None);
        assert_eq!(spent.servers_memory, None);
        assert!(spent.client_memory > 0);
    }

    #[test]
    fn exited_node_keeps_its_last_cpu_sample() {
        let mut meter = Meter::begin(&[std::process::id()]);
        meter.servers[0].spent += Duration::from_secs(1000);
        meter.servers[0].meter = CpuMeter::start(u32::MAX);
        let spent = meter.end().servers_cpu.unwrap();
        assert!(spent >= Duration::from_secs(1000));
    }
}
