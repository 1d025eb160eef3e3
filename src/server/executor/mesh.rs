//! Carries messages between executors, in batches.
//!
//! An executor collects its messages to each other executor, and sends them as one batch at the end of its event-loop iteration, because waking another core is the largest cost. The channels are bounded: if an executor falls behind, the senders wait, and eventually the replica pauses.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::mpsc::{Receiver, Sender, channel};

use crate::runtime::wait::Signal;
use crate::runtime::{self, Timer};
use crate::service::{Layout, Message};

/// The capacity of each executor's channel, in batches from all other executors.
const MAX_BATCHES: usize = 1 << 10;
/// The number of unsent messages for one executor at which the replica pauses.
const MAX_WAITING: usize = 64 << 10;
/// The maximum capacity that is preallocated for a new batch, in messages.
const RESERVED_MESSAGES: usize = 256;
/// The interval at which a paused replica checks whether the unsent messages are below the limit again.
const ROOM_INTERVAL: Duration = Duration::from_millis(1);

/// One executor's ends of the channels: a sender to each executor, and its own receiver.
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
    /// The messages that are not sent yet, indexed by the receiving executor.
    batches: Vec<RefCell<Vec<Message>>>,
    /// Raised when a batch has messages, or when the `flush` callback may have some to add.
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

    /// Waits until the unsent messages for every executor are below [`MAX_WAITING`].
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

    /// Starts the tasks that exchange batches with the other executors. `receive` is called with each incoming batch. `flush` is called before the batches are sent, and may add messages to them.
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
                        // Size the next batch like this one. Under load, batches have similar sizes, and growing a vector copies its messages.
                        let batch = batch.replace(Vec::with_capacity(len.min(RESERVED_MESSAGES)));

                        // Sending fails only if the other executor has stopped, and then the whole server is stopping.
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
