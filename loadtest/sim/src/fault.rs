//! The kinds of fault that a run can inject.

use paxos::counted;

counted! {
    /// A kind of fault that the simulator can inject.
    pub(super) Kind:
    NodeCrash = "node crash",
    AllCrash = "all nodes crash",
    NodePause = "node pause",
    LongNodePause = "node pause longer than a TTL",
    ClientPause = "client pause",
    ClientSuspend = "client suspend",
    ClientCrash = "client crash",
    ClientCut = "client cut off, one way or both",
    ConnectionDrop = "connection of a client drops",
    OneWayCut = "one-way cut between nodes",
    Partition = "partition",
    SlowDisk = "slow disk",
    StuckDisk = "stuck disk",
    GatewayCrash = "gateway crash",
    GatewayPause = "gateway pause",
    AdminLinkBreak = "admin link breaks",
    DatabaseCrash = "database crash",
    MembershipChange = "change of the membership",
    DiskDamage = "disk damage",
    DiskError = "an operation of a disk fails",
    ClockSlew = "a clock is slewed by 10 %",
    DiskRollback = "disk set back",
    HandOver = "a leader hands over and stops",
}
