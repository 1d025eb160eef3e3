//! Carries messages between executors, in batches.
//!
//! An executor collects its messages to another executor and sends them as one batch at the end of
//! its turn, because waking another core is the largest cost. An executor that falls behind makes
//! the others wait, and the replica too.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::mpsc::{Receiver, Sender, channel};

use crate::runtime::wait::Signal;
use crate::runtime::{self, Timer};
use crate::service::{Layout, Message};

/// The most batches on their way from all executors to one.
const MAX_BATCHES: usize = 1 << 10;
/// The most messages that wait for one executor before the replica pauses.
const MAX_WAITING: usize = 64 << 10;
/// The most messages for which an empty batch has memory.
const RESERVED_MESSAGES: usize = 256;
/// The pause between two checks whether they are fewer.
const ROOM_INTERVAL: Duration = Duration::from_millis(1);

/// The ends of the channels that one executor has: to all executors, and from them.
pub(super) type Channels = (Vec<Sender<Vec<Message>>>, Receiver<Vec<Message>>);

/// Returns the channels of each executor.
pub(super) fn channels(executors: usize) -> Vec<Channels> {
    let (senders, receivers): (Vec<_>, Vec<_>) =
        (0..executors).map(|_| channel(MAX_BATCHES)).unzip();
    receivers.into_iter().map(|receiver| (senders.clone(), receiver)).collect()
}

/// One executor's connections to the others.
pub(super) struct Mesh {
    /// The number of this executor.
    pub(super) local: usize,
    /// The messages of this turn, by receiver.
    batches: Vec<RefCell<Vec<Message>>>,
    /// Raised when there are messages, or may be some to flush.
    pub(super) has_messages: Signal,
}

impl Mesh {
    pub(super) fn new(local: usize, executors: usize) -> Rc<Mesh> {
        Rc::new(Mesh {
            local,
            batches: Vec::from_fn(executors, |_| RefCell::default()),
            has_messages: Signal::default(),
        })
    }

    pub(super) fn layout(&self) -> Layout {
        Layout { executors: self.batches.len() }
    }

    /// Sends a message to another executor.
    pub(super) fn send(&self, to: usize, message: Message) {
        assert!(to != self.local, "an executor sends nothing to itself");
        self.batches[to].borrow_mut().push(message);
        self.has_messages.raise();
    }

    /// Waits until no executor is far behind.
    pub(super) async fn has_room(&self) {
        let weight = |message: &Message| match message {
            Message::Changes(changes) => changes.len(),
            Message::Events(batch) => batch.count(),
            Message::Written(results) => results.count(),
            _ => 1,
        };
        while self
            .batches
            .iter()
            .any(|batch| batch.borrow().iter().map(weight).sum::<usize>() >= MAX_WAITING)
        {
            Timer::new(ROOM_INTERVAL).await;
        }
    }

    /// Starts the exchange of batches with the other executors. `receive` gets each batch, and `flush` may
    /// add messages at the end of a turn.
    pub(super) fn connect(
        self: &Rc<Mesh>,
        (senders, mut receiver): Channels,
        receive: impl Fn(Vec<Message>) + 'static,
        flush: impl Fn() + 'static,
    ) {
        let mesh = Rc::clone(self);
        runtime::spawn(async move {
            loop {
                mesh.has_messages.wait().await;
                flush();
                mesh.has_messages.lower();

                for (batch, sender) in mesh.batches.iter().zip(&senders) {
                    let len = batch.borrow().len();
                    if len > 0 {
                        // Under load, batches have similar sizes, and one that grows copies its messages.
                        let batch = batch.replace(Vec::with_capacity(len.min(RESERVED_MESSAGES)));

                        // Sending fails only if the other executor has stopped. Then all stop.
                        let _ = sender.send(batch).await;
                    }
                }
            }
        })
        .detach();
        runtime::spawn(async move {
            while let Some(batch) = receiver.recv().await {
                receive(batch);
                runtime::yield_if_needed().await;
            }
        })
        .detach();
    }
}
