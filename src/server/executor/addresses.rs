//! Follows the addresses in the configuration while a server runs.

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

/// The interval at which the configuration is read.
pub(super) const INTERVAL: Duration = Duration::from_millis(500);
/// The time after a start at which a server without a leader names its address as a cause.
const ADVICE_DELAY: Duration = Duration::from_secs(5);

/// Logs the advice for a server that finds no leader. One with an outdated address reaches a majority,
/// so the replica reports no loss of it.
pub(super) async fn advise(driver: Rc<Driver>) {
    Timer::new(ADVICE_DELAY).await;
    let replica = driver.replica();
    if let (Some(Unready::NoLeader), Some(caveat)) = (replica.unready(), replica.caveat()) {
        tracing::warn!("on this server: {}", caveat.advice(&driver.common.flag_names));
    }
}

/// Lets wildcard certificates stand for the hosts of the seeds, the members and the reservations.
pub(super) fn trust_members(driver: &Driver, tls: &Tls, seeds: &[String]) {
    let replica = driver.replica();
    let configuration = replica.raft().configuration();
    let members = configuration.members.values().map(|it| it.peer_addr.clone());
    let seats = configuration.roster.seats.iter().flat_map(|it| addresses(&it.peer_urls));
    tls.set_members(members.chain(seats).chain(seeds.iter().cloned()));
}

/// Starts a server again once its stored address leads to it, if the advertised one does not.
pub(super) async fn follow_move(driver: Rc<Driver>, settings: PeerSettings, current: Advertised) {
    let node = driver.replica().storage().identity().node;
    let mut judged = None;
    while !current.leads_here() {
        let listing = Listing::of(driver.replica().raft().configuration(), node);
        // Meanwhile the entry becomes durable, and `member update` gets its response.
        Timer::new(INTERVAL).await;
        // DNS may follow the move of a displaced server.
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
