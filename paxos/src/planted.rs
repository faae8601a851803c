//! Deliberate bugs that tests can enable, to show that the simulator finds them.
//!
//! The file `planted.rs` beside the manifest has the code change for each.

use std::cell::Cell;

/// Declares the enum of bugs, each with a description and a record of where it occurred before.
macro_rules! planted {
    ($($name:ident = $doc:literal, $record:literal;)+) => {
        /// A classic mistake of a Paxos implementation, or one that was made here once.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Planted {
            $(#[doc = $doc] $name,)+
        }

        impl Planted {
            /// Every bug that can be planted.
            pub const ALL: &[Planted] = &[$(Planted::$name,)+];

            #[must_use]
            pub fn words(self) -> &'static str {
                match self {
                    $(Planted::$name => $doc,)+
                }
            }

            /// Returns the project or paper that made this mistake or warned of it; empty if the
            /// bug comes from this crate's own history.
            #[must_use]
            pub fn record(self) -> &'static str {
                match self {
                    $(Planted::$name => $record,)+
                }
            }
        }
    };
}

planted! {
    PromiseNotSynced = "A promise is spoken before it is durable.",
        "tikv 994 and 1610, EPaxos 28";
    AcceptWithoutPromise = "Accepting under a higher ballot does not raise the promise.",
        "the ambiguity of *Paxos Made Simple* (Brooker 2021)";
    AckOfOlderBallot = "A leader counts acknowledgements of other ballots.",
        "logcabin 44";
    EchoOfOlderBallot = "A leader counts echoes given to an earlier leadership of its own.",
        "*Paxos Made Live* (2007): leadership lost and regained within a request";
    EchoOutlivesBallot = "An acceptor that promises echoes the round of the ballot before.",
        "*On the correctness of Egalitarian Paxos* (2019): state kept when ballots are switched";
    AckNotSynced = "An acknowledgement is spoken before the entries are durable.",
        "EPaxos 28, robustmq 2039";
    LongestLog = "A new leader adopts the longest log, whatever its ballot.",
        "omnipaxos 19";
    ConfirmBeforeNewLeader = "A new leader confirms before its `NewLeader` is decided.",
        "etcd 7331";
    PartialFirstAccept = "The first accept under a ballot takes only a part of the adopted log.",
        "OCons 21";
    TailKept = "A follower keeps what its log has beyond the end of a new leader's.",
        "the ghosts of PALF (VLDB 2024)";
    BallotReused = "A restarted candidate may use a ballot again.",
        "phxpaxos 145";
    OldEchoes = "A confirm is believed on echoes from before it was asked for.",
        "etcd 20418, tikv 964, jraft 34, redisraft 19: a pause";
    AcceptQuorumTooSmall = "One acceptance less than a quorum decides.",
        "openraft 1802";
    PrepareQuorumTooSmall = "One promise less than a quorum makes a leader.",
        "openraft 1802";
    MessagesCounted = "Promises are counted by message, so that one node may count twice.",
        "";
    AppendUnmatched = "A log of the right length is taken for the leader's, whatever it holds.",
        "neon 295";
    DecidedUnmatched = "What a leader says is decided is believed of a log not under its ballot.",
        "tikv 994";
    DecidedBeyondLog = "What a leader says is decided is believed beyond the end of the own log.",
        "tikv 994";
    PromiseApart = "A promise is not in the same write as the entries that come with it.",
        "PySyncObj 202, raft-java 57";
    BallotApart = "The ballot of a log is not in the same write as its entries.",
        "omnipaxos, `atomic_storage_test.rs`";
    PromiseAcrossCut = "What an acceptor has cut off its log is taken for nothing by a candidate.",
        "omnipaxos 58";
    Duel = "A candidate that is outbid bids higher at once.",
        "*Paxos Made Simple* (2001), section 2.4";
    CampaignUnanswered = "A node campaigns though none answers it: one that only sends disturbs.",
        "Omni-Paxos (2023), section 2; TigerBeetle's view changes";
    CampaignAgainstHappy = "A node campaigns though others are happy with their leader.",
        "Omni-Paxos (2023), section 2: a chain that takes turns";
    ConfirmAfterStop = "Confirms go on after the entry that ends the epoch.",
        "*Stoppable Paxos* (2008); a configuration that counts only once it is decided";
    ProposalAfterStop = "Proposals are taken after the entry that ends the epoch.",
        "*Stoppable Paxos* (2008); a configuration that counts only once it is decided";
    StopForgotten = "A restarted node remembers the next membership only if it was decided.",
        "Raft's rule that a configuration counts once it is in the log (Ongaro 2014)";
    EpochOnUndecidedStop = "The next epoch is entered before its stop entry is decided.",
        "*Stoppable Paxos* (2008)";
    EpochWithoutState = "A node enters an epoch that it hears of, and votes without the state.",
        "*Reconfiguring a State Machine* (2010), section 4";
    MembershipForgotten = "The membership is not written when an epoch is entered.",
        "";
    StopTwice = "A stop entry that is learnt again begins its epoch again.",
        "";
    DeposedGoesOn = "A leader that learns what a later one decided goes on leading.",
        "";
    ContradictedGoesOn = "A leader that learns entries which contradict its log keeps leading.",
        "";
    SplicedFetch = "An acceptor serves the rest of a fetch from a log that has changed.",
        "";
    FetchAfterRestart = "A restarted acceptor serves the rest of a fetch.",
        "";
    SplicedRepair = "A damaged entry is replaced by an undecided one, and later entries stay.",
        "";
    ContradictedTailKept = "A damaged node keeps the stored log that a snapshot contradicts.",
        "";
    RemovalNotDurable = "A node is told of its removal before the new membership is durable.",
        "";
    LearnerUnheard = "A node that wants to join asks the same helper for ever.",
        "";
    OlderSnapshot = "A snapshot that is older than the log is installed.",
        "openraft 1829 and 1892";
    SnapshotKeepsTail = "What follows a snapshot in the log is kept, whatever it followed before.",
        "Raft's rule for InstallSnapshot (Ongaro 2014)";
    CutBeforeSnapshot = "The log is cut before the snapshot is durable.",
        "*Paxos Made Live* (2007): the log is cut only behind a snapshot known to be good";
    RepairCuts = "A repair cuts the log behind a snapshot that the store has not been told of.",
        "";
    RepairUndecided = "A damaged entry is put right with what a peer has, decided or not.",
        "*Protocol-Aware Recovery* (FAST 2018): a repair without the entry's identity";
    DamagedPromises = "A node promises although its disk lost entries that it acknowledged.",
        "*Protocol-Aware Recovery* (FAST 2018)";
    DamageHidden = "Damaged entries are taken for a shorter log.",
        "*Protocol-Aware Recovery* (FAST 2018): truncation";
    DamageTaken = "Damage is taken for a torn tail, though more was written behind it.",
        "*Protocol-Aware Recovery* (FAST 2018); the defaults of raft-engine and RocksDB";
    TornTaken = "A torn tail is taken for damage of what was acknowledged.",
        "etcd 5230, 6515 and 11488, tikv 17325";
    ApplyDiffers = "Applying depends on more than the entries.",
        "*Paxos Made Live* (2007): three replicas that diverged";
    WriteErrorIgnored = "A write that failed counts as durable.",
        "ZOOKEEPER-4882";
    SyncRetried = "A sync that failed is tried again, and its success is believed.",
        "fsyncgate (2018), cockroach 37102";
    WipedDiskVotes = "A node whose disk was wiped starts afresh under its old number.",
        "atlasdb 1504 and 1508, tigerbeetle 2767";
    CopiedDiskVotes = "A node starts from an old copy of its disk.",
        "dragonboat 256";
    RestoredDiskVotes = "A node starts from old files that were copied over its own.",
        "etcd 13509";
    SetBackDiskVotes = "A node whose disk was set back as a whole is believed by its peers.",
        "";
    AskedAfterStop = "A leader takes questions behind the entry that ends its epoch.",
        "*Stoppable Paxos* (2008)";
    EchoAfterStop = "An acceptor echoes confirms though its log ends its epoch.",
        "*Stoppable Paxos* (2008)";
    EchoBelowPromise = "An acceptor echoes confirms below its promise.",
        "*Paxos Made Live* (2007): a master that was deposed without knowing it";
    EpochNotDurable = "The next epoch is entered before the log up to there is durable.",
        "*Reconfiguring a State Machine* (2010), section 4";
    SlowLeaderStays = "A leader that alone is slow asks no follower to take over.",
        "";
    TakeOverUnverified = "A follower replaces a slow leader without a fast quorum of its own.",
        "";
    NoProbation = "The successor of an overloaded leader hands over again.",
        "";
    AsksEveryFollower = "A leader with a slow link also asks its distant followers to take over.",
        "";
}

impl Planted {
    /// Bugs that no test finds, because another rule compensates, as the model checker shows.
    pub const SECOND_LINES: &[Planted] = &[
        Planted::AskedAfterStop,
        Planted::EchoAfterStop,
        Planted::EpochNotDurable,
    ];

    /// Bugs that random simulation heals or rarely triggers, each with the file and name of a test
    /// that plants it and shows the harm.
    pub const SHOWN_BY_TESTS: &[(Planted, &str, &str)] = &[
        (
            Planted::RepairCuts,
            "src/acceptor/tests.rs",
            "planted_repair_cuts_entries_without_a_snapshot",
        ),
        (
            Planted::ContradictedTailKept,
            "src/acceptor/tests.rs",
            "planted_damaged_log_forgets_an_unwritten_entry",
        ),
        (
            Planted::SplicedRepair,
            "src/acceptor/tests.rs",
            "planted_refill_splices_two_logs",
        ),
        (
            Planted::LearnerUnheard,
            "src/learn/tests.rs",
            "planted_learner_never_asks_the_leader",
        ),
        (
            Planted::CampaignUnanswered,
            "tests/replicas/topologies.rs",
            "unanswered_campaigns_let_a_deaf_node_disturb_all",
        ),
        (
            Planted::CampaignAgainstHappy,
            "tests/replicas/topologies.rs",
            "campaigns_against_happy_nodes_make_a_chain_take_turns",
        ),
        (
            Planted::Duel,
            "src/replica/tests/succession.rs",
            "planted_candidate_outbids_every_rival",
        ),
    ];

    /// Returns the plantable bug with this name, if there is one.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Planted> {
        let mut all = Planted::ALL.iter().copied();
        all.find(|bug| format!("{bug:?}").eq_ignore_ascii_case(name))
    }
}

thread_local! {
    static PLANTED: Cell<Option<Planted>> = const { Cell::new(None) };
}

/// Plants a bug, or none, in all replicas and stores on this thread, until the returned guard is
/// dropped.
#[must_use]
pub fn plant(bug: Option<Planted>) -> Planting {
    Planting {
        before: PLANTED.replace(bug),
    }
}

/// A guard that keeps a bug planted until it is dropped.
#[derive(Debug)]
pub struct Planting {
    before: Option<Planted>,
}

impl Drop for Planting {
    fn drop(&mut self) {
        PLANTED.set(self.before);
    }
}

pub(crate) fn has(bug: Planted) -> bool {
    PLANTED.get() == Some(bug)
}
