//! The second executor of a process: the real shard, and the messages between it and the service.
//!
//! Those about watches reach the service late, so that they cross its loans and recalls.

use mokv::service::{self, CallId, Message, Request, SERVICE_EXECUTOR, ShardAction};

use super::{Action, Input, Server, Turn};
use crate::invariants::Seen;

/// The longest delay of a message, in µs.
const DELAY_US: u64 = 2_000;

impl Server {
    /// Passes an event of a call to the executor of its connection.
    pub(super) fn pass(&mut self, id: CallId, input: service::Input, now_ms: u64) {
        match usize::from(id.executor) {
            SERVICE_EXECUTOR => self.service.input(id, input, now_ms),
            _ => self.shard.input(id, input),
        }
    }

    pub(super) fn send_to_shard(&mut self, message: Message, turn: &mut Turn<'_>) {
        match &message {
            Message::Read(_) => turn.watch.counts.add(Seen::ShardRead),
            Message::Lend(..) => turn.watch.counts.add(Seen::LentStream),
            Message::Events(_) => turn.watch.counts.add(Seen::RelayedEvents),
            _ => {}
        }
        self.shard.receive(vec![message]);
        if turn.prng.below(8) == 0 {
            self.shard.report();
        }
        self.execute_shard(turn);
    }

    /// Executes the actions of the shard.
    pub(super) fn execute_shard(&mut self, turn: &mut Turn<'_>) {
        while let Some(action) = self.shard.poll() {
            match action {
                ShardAction::Output(id, output) => self.output(id, output, turn),
                ShardAction::Send(_, message) if self.may_delay(&message) => {
                    if self.delayed.is_empty() {
                        let after_us = turn.prng.below(DELAY_US);
                        turn.actions.push(Action::Later { after_us, input: Input::Delayed });
                    }
                    self.delayed.push(message);
                }
                ShardAction::Send(_, message) => self.service.receive(message, turn.now_ms),
                ShardAction::Free(_) => {}
            }
        }
    }

    fn may_delay(&self, message: &Message) -> bool {
        match message {
            Message::Input(id, _) => matches!(self.request(*id), Some(Request::Watch(_))),
            _ => matches!(message, Message::Return(..) | Message::Relayed(_)),
        }
    }
}
