//! Gives this process a network that has only a loopback interface, and a resolver configuration
//! that names a server on it. Both disappear with their last process.

use std::io;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketType};

use super::resolver;
use crate::chaos::name_server::configure_resolver;

/// Moves this process into private network and mount namespaces. It must have a single thread.
///
/// # Errors
/// If the system allows no namespaces.
pub fn enter() -> Result<(), String> {
    unshare_and_configure().map_err(|error| {
        format!(
            "cannot create a private network ({error}): run this as root (in a container: with \
             CAP_SYS_ADMIN and CAP_NET_ADMIN), or allow user namespaces"
        )
    })
}

fn unshare_and_configure() -> io::Result<()> {
    let (user, group) = (rustix::process::geteuid(), rustix::process::getegid());
    if !user.is_root() {
        // Keep the user's own number, because the database servers refuse to run as root.
        let (user, group) = (user.as_raw(), group.as_raw());
        unshare(CloneFlags::CLONE_NEWUSER)?;
        std::fs::write("/proc/self/setgroups", "deny")?;
        std::fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
        std::fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
    }
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)?;
    let nothing = None::<&str>;
    // Keep the following mounts invisible outside this namespace.
    let private = MsFlags::MS_PRIVATE | MsFlags::MS_REC;
    mount(nothing, "/", nothing, private, nothing)?;
    let server = resolver::ADDRESS;
    let resolv = format!("nameserver {server}\noptions timeout:3 attempts:1\n");
    configure_resolver(&resolv)?;
    raise_loopback()
}

/// Does the work of `ip link set lo up`; see rtnetlink(7). In a user namespace, a child process
/// would not have the right to do it.
fn raise_loopback() -> io::Result<()> {
    let request: [&[u8]; 8] = [
        &32_u32.to_ne_bytes(), // length
        &16_u16.to_ne_bytes(), // RTM_NEWLINK
        &5_u16.to_ne_bytes(),  // NLM_F_REQUEST and NLM_F_ACK
        &[0; 8],               // sequence number and sender
        &[0; 4],               // any family and type
        &1_u32.to_ne_bytes(),  // the index of the loopback interface
        &1_u32.to_ne_bytes(),  // IFF_UP
        &1_u32.to_ne_bytes(),  // the flags to change
    ];
    let socket = rustix::net::socket(AddressFamily::NETLINK, SocketType::RAW, None)?;
    rustix::net::send(&socket, &request.concat(), SendFlags::empty())?;
    let mut answer = [0; 20];
    rustix::net::recv(&socket, &mut answer, RecvFlags::DONTWAIT)?;
    // The acknowledgement's header is followed by a negated error number.
    let [.., a, b, c, d] = answer;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(error.saturating_neg())),
    }
}
