//! Background tasks that react to the member addresses in the Raft configuration: they update the
//! trusted TLS hosts, restart the server after its address has changed, and warn if its address may
//! be wrong.

use std::rc::Rc;
use std::time::Duration;

use super::driver::ReplicaDriver;
use crate::replica::lifecycle::startup::{AdvertisedAddress, PeerSettings, StoredMemberEntry};
use crate::replica::{AddressLocality, NotReadyReason};
use crate::rpc::lookup;
use crate::rpc::tls::TlsContext;
use crate::runtime::AsyncTimer;
use crate::server::data_dir;
use crate::server::names::HostCache;
use crate::server::shared::ServerPhase;
use crate::types::addresses;

/// The interval at which the addresses in the Raft configuration are checked for changes.
pub(super) const INTERVAL: Duration = Duration::from_millis(500);
/// How long after its start a server without a leader warns that its own address may be the cause.
const ADVICE_DELAY: Duration = Duration::from_secs(5);

/// Logs advice once if this server still has no leader shortly after its start, and the peer
/// address that it advertises may be the cause. The usual warning about a lost majority does not
/// cover this case: a server with an outdated address can still dial a majority of the voters,
/// although the leader cannot dial it.
pub(super) async fn warn_if_leaderless(driver: Rc<ReplicaDriver>) {
    AsyncTimer::new(ADVICE_DELAY).await;
    let replica = driver.replica();
    if let (Some(NotReadyReason::NoLeader), Some(note)) =
        (replica.not_ready_reason(), replica.advice_note())
    {
        tracing::warn!("on this server: {}", note.advice(&driver.context.flag_names));
    }
}

/// Passes the addresses of the seeds, the members and the entries of the member list (which may be
/// reserved for servers that have not joined yet) to `tls`. `tls` accepts a peer's wildcard
/// certificate if it covers one of these hosts.
pub(super) fn trust_members(driver: &ReplicaDriver, tls: &TlsContext, seeds: &[String]) {
    let replica = driver.replica();
    let configuration = replica.raft().configuration();
    let members = configuration.members.values().map(|member| member.peer_addr.clone());
    let listed =
        configuration.member_list.entries.iter().flat_map(|entry| addresses(&entry.peer_urls));
    tls.set_members(members.chain(listed).chain(seeds.iter().cloned()));
}

/// Restarts the server once `member update` has corrected its peer address. This applies if the
/// address that it advertises (`current`) does not reach its own listeners, but its address in the
/// Raft configuration now does. The restart is needed because the advertised address is chosen only
/// at startup.
pub(super) async fn restart_on_address_change(
    driver: Rc<ReplicaDriver>,
    settings: PeerSettings,
    current: AdvertisedAddress,
) {
    let node = driver.replica().storage().identity().node;
    let mut last_checked = None;
    while !current.leads_here() {
        let stored_entry = StoredMemberEntry::of(driver.replica().raft().configuration(), node);
        // Wait between reading this member's address from the Raft configuration and restarting for
        // it. That gives the configuration change time to become durable, and `member update` time
        // to send its response.
        AsyncTimer::new(INTERVAL).await;

        // If the advertised host name resolves to another machine, this data directory may be a
        // copy of a running member's, or the member may have moved here before DNS was updated.
        // Keep resolving the name in that case, even if the member's address in the Raft
        // configuration is unchanged.
        let awaits_dns = match current.locality {
            AddressLocality::Local | AddressLocality::Unknown => false,
            AddressLocality::Foreign => driver.replica().may_be_copy(),
            AddressLocality::StoredForeign => true,
        };
        if stored_entry.is_none() || stored_entry == last_checked && !awaits_dns {
            continue;
        }

        last_checked.clone_from(&stored_entry);
        let settings = settings.clone();
        let next = lookup::on_a_thread(move || {
            let hosts = HostCache::default();
            settings.advertise(stored_entry.as_ref(), &|host| hosts.local_ips(host))
        });
        if let Some(next) = next.await.filter(|next| current.needs_restart_for(next, awaits_dns))
            && !driver.context.shared.has_reached(ServerPhase::Draining)
        {
            tracing::info!(addr = next.addr, "this member has moved; restarting to advertise that");
            return data_dir::restart(None);
        }
    }
}
