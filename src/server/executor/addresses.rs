//! Background tasks that react to the member addresses in the Raft configuration: they update the trusted TLS hosts, restart the server after its address has changed, and warn if its address may be wrong.

use std::rc::Rc;
use std::time::Duration;

use super::driver::Driver;
use crate::replica::startup::{Advertised, Listing, PeerSettings};
use crate::replica::{Presence, Unready};
use crate::rpc::lookup;
use crate::rpc::tls::Tls;
use crate::runtime::Timer;
use crate::server::data_dir;
use crate::server::names::Hosts;
use crate::server::shared::Phase;
use crate::types::addresses;

/// The interval at which the addresses in the Raft configuration are checked for changes.
pub(super) const INTERVAL: Duration = Duration::from_millis(500);
/// How long after its start a server without a leader warns that its own address may be the cause.
const ADVICE_DELAY: Duration = Duration::from_secs(5);

/// Logs advice once if this server has no leader shortly after its start, and its address may be the cause. The replica does not report this case: a server with an outdated address still reaches a majority, although the leader cannot reach it.
pub(super) async fn advise(driver: Rc<Driver>) {
    Timer::new(ADVICE_DELAY).await;
    let replica = driver.replica();
    if let (Some(Unready::NoLeader), Some(caveat)) = (replica.unready(), replica.caveat()) {
        tracing::warn!("on this server: {}", caveat.advice(&driver.common.flag_names));
    }
}

/// Passes the addresses of the seeds, the members and the reserved member entries to `tls`, which accepts a peer's wildcard certificate if it covers one of these hosts.
pub(super) fn trust_members(driver: &Driver, tls: &Tls, seeds: &[String]) {
    let replica = driver.replica();
    let configuration = replica.raft().configuration();
    let members = configuration.members.values().map(|it| it.peer_addr.clone());
    let seats = configuration.roster.seats.iter().flat_map(|it| addresses(&it.peer_urls));
    tls.set_members(members.chain(seats).chain(seeds.iter().cloned()));
}

/// Restarts the server if its advertised address does not lead to it, but the address stored in the configuration now does, as after `member update`. The next start advertises the stored address.
pub(super) async fn follow_move(driver: Rc<Driver>, settings: PeerSettings, current: Advertised) {
    let node = driver.replica().storage().identity().node;
    let mut judged = None;
    while !current.leads_here() {
        let listing = Listing::of(driver.replica().raft().configuration(), node);
        // Wait after reading the entry, so that it is durable and `member update` has sent its response before a restart.
        Timer::new(INTERVAL).await;

        // If the address belongs to another machine and the directory may be a copy, DNS may still be updated. Keep resolving the address then, even if the entry is unchanged.
        let awaits_dns = match current.presence {
            Presence::Local | Presence::Unknown => false,
            Presence::Foreign => driver.replica().may_be_copy(),
            Presence::Displaced => true,
        };
        if listing.is_none() || listing == judged && !awaits_dns {
            continue;
        }

        judged.clone_from(&listing);
        let settings = settings.clone();
        let next = lookup::on_a_thread(move || {
            let hosts = Hosts::default();
            settings.advertise(listing.as_ref(), &|host| hosts.local(host))
        });
        if let Some(next) = next.await.filter(|next| current.yields_to(next, awaits_dns))
            && !driver.common.shared.has_reached(Phase::Draining)
        {
            tracing::info!(addr = next.addr, "this member has moved; restarting to advertise that");
            return data_dir::restart(None);
        }
    }
}
