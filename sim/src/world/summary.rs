//! Writes the final state of every machine to the trace at the end of a run.

use super::World;
use crate::host::{Host, Process};
use crate::server::Server;

impl World {
    /// Adds the state of each machine to the trace.
    pub(crate) fn say_states(&mut self) {
        for at in 0..self.hosts.len() {
            self.trace.line(self.now_us, || state_of(&self.hosts[at]));
        }
    }
}

fn state_of(host: &Host) -> String {
    let state = match &host.process {
        Process::Down if host.is_retired => "has left".to_owned(),
        Process::Down => match &host.refusal {
            Some(refusal) => format!("is refused: {refusal}"),
            None => "is down".to_owned(),
        },
        Process::Asking(_) => "asks the others".to_owned(),
        Process::Starting(_) => "is starting".to_owned(),
        Process::Running(server) => running_state(server),
    };
    format!("{} {state}", host.name())
}

fn running_state(server: &Server) -> String {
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
        storage.log_segments(),
        storage.last_index(),
        storage.snapshot_index(),
        gossip.refused_updates(),
    )
}
