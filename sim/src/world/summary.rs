//! Writes the final state of every machine to the trace at the end of a run.

use super::SimWorld;
use crate::host::{ProcessState, SimHost};
use crate::server::SimServer;

impl SimWorld {
    /// Adds the state of each machine to the trace.
    pub(crate) fn log_final_states(&mut self) {
        for host_id in 0..self.hosts.len() {
            self.trace.log(self.now_us, || state_of(&self.hosts[host_id]));
        }
    }
}

fn state_of(host: &SimHost) -> String {
    let state = match &host.process {
        ProcessState::Down if host.is_retired => "has left".to_owned(),
        ProcessState::Down => match &host.start_error {
            Some(error) => format!("is refused: {error}"),
            None => "is down".to_owned(),
        },
        ProcessState::Querying(_) => "asks the others".to_owned(),
        ProcessState::Starting(_) => "is starting".to_owned(),
        ProcessState::Running(server) => running_state(server),
    };
    format!("{} {state}", host.name())
}

fn running_state(server: &SimServer) -> String {
    let status = server.service.replica().status();
    let storage = server.service.replica().storage();
    let gossip = server.service.replica().gossip();
    let voters = server.service.replica().servers().into_iter().filter(|member| member.is_voter);
    let voters: Vec<String> = voters.map(|member| member.name).collect();
    format!(
        "is a {:?} in term {} with voters {}: {} of {} entries applied, {} bytes of log in {} segments \
         up to {}, snapshot at {}; {} gossip updates rejected",
        status.role,
        status.term,
        voters.join(" "),
        status.applied,
        status.last_index,
        storage.log_bytes(),
        storage.log_segment_count(),
        storage.last_index(),
        storage.snapshot_index(),
        gossip.rejected_update_count(),
    )
}
