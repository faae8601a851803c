//! The tickets that the tests of both Ed25519 implementations expect.

/// Golden tickets, each with its lock, token and session. They are signed with a seed of 32
/// bytes of value 7, for the cell "0123456789abcdef".
pub(super) const GOLDEN: &[(&str, u64, u64, &str)] = &[
    (
        "a",
        1,
        1,
        "lk1.Af6BLBIwMTIzNDU2Nzg5YWJjZGVmAAAAAAAAAAEAAAAAAAAAAQAAAWGMOQQ7Ld-ionJMuGJ-uk2Odyx2cfh86ev4U2hj5a7DvBwrALfm6fst1sfS19bLZe2q_D9hEDPYC3RbcrKVFsMC",
    ),
    (
        "orders/42",
        4711,
        12,
        "lk1.Af6BLBIwMTIzNDU2Nzg5YWJjZGVmAAAAAAAAEmcAAAAAAAAADAAACW9yZGVycy80MlIrpHSpsWeIqngOojEDx3ClzkTnLvuNNkxc6VxvGrirzbLcPp6pjlx4VmwHk2LK_btTNsQUGOPtLJQnEFfSvws",
    ),
    (
        "été/→",
        9223372036854775807,
        18446744073709551615,
        "lk1.Af6BLBIwMTIzNDU2Nzg5YWJjZGVmf____________________wAACcOpdMOpL-KGkvz30BajH6U-oC3pnQKxy5AkhK4X5BzPi8KawRYIaiI93dlu9B5c8j7CjpFgalRoapEPV8V6yCgv5mbPhYLL7wM",
    ),
];
