//! Carries messages between executors (the server's single-threaded event loops), in batches.
//!
//! An executor collects its messages to each other executor, and sends them as one batch at the end
//! of its event-loop iteration, because waking another core is the largest cost. The channels are
//! bounded: if an executor falls behind, the senders wait, and eventually the replica pauses.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::mpsc::{Receiver, Sender, channel};

use crate::runtime::wait::WakeSignal;
use crate::runtime::{self, AsyncTimer};
use crate::service::{ExecutorLayout, ExecutorMessage};

/// The capacity of each executor's channel, in batches from all other executors.
const MAX_BATCHES: usize = 1 << 10;
/// The backpressure limit for messages between executors (event-loop threads). While this many
/// messages wait to be sent to any one executor, the replica is not advanced, so that it produces
/// no more.
const MAX_UNSENT_MESSAGES: usize = 64 << 10;
/// The maximum capacity that is preallocated for a new batch, in messages.
const RESERVED_MESSAGES: usize = 256;
/// The interval at which `wait_for_capacity` checks whether the messages queued for other threads
/// have fallen below `MAX_UNSENT_MESSAGES`, so that the replica may continue.
const CAPACITY_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// One executor's ends of the channels: a sender to each executor, and its own receiver.
pub(super) type MeshChannels = (Vec<Sender<Vec<ExecutorMessage>>>, Receiver<Vec<ExecutorMessage>>);

/// Returns the channels of each executor.
pub(super) fn channels(executors: usize) -> Vec<MeshChannels> {
    let (senders, receivers): (Vec<_>, Vec<_>) =
        (0..executors).map(|_| channel(MAX_BATCHES)).unzip();
    receivers.into_iter().map(|receiver| (senders.clone(), receiver)).collect()
}

/// One executor's connections to the others.
pub(super) struct ExecutorMesh {
    /// The number of this executor.
    pub(super) local: usize,
    /// The messages that are not sent yet, indexed by the receiving executor.
    batches: Vec<RefCell<Vec<ExecutorMessage>>>,
    /// Wakes the task that sends the queued messages to the other executors. It is also raised when
    /// nothing is queued yet, but the `flush` callback of `connect` may have messages to add.
    pub(super) has_messages: WakeSignal,
}

impl ExecutorMesh {
    pub(super) fn new(local: usize, executors: usize) -> Rc<ExecutorMesh> {
        Rc::new(ExecutorMesh {
            local,
            batches: Vec::from_fn(executors, |_| RefCell::default()),
            has_messages: WakeSignal::default(),
        })
    }

    pub(super) fn layout(&self) -> ExecutorLayout {
        ExecutorLayout { executors: self.batches.len() }
    }

    /// Sends a message to another executor.
    pub(super) fn send(&self, to: usize, message: ExecutorMessage) {
        assert!(to != self.local, "an executor sends nothing to itself");
        self.batches[to].borrow_mut().push(message);
        self.has_messages.raise();
    }

    /// Waits until fewer than [`MAX_UNSENT_MESSAGES`] messages are queued for each other executor
    /// (event-loop thread). The replica's task calls this before each step, so that a slow executor
    /// causes backpressure instead of an unbounded queue. A message with several changes, events or
    /// results counts as that many.
    pub(super) async fn wait_for_capacity(&self) {
        let weight = |message: &ExecutorMessage| match message {
            ExecutorMessage::Changes(changes) => changes.len(),
            ExecutorMessage::Events(batch) => batch.count(),
            ExecutorMessage::Written(results) => results.count(),
            _ => 1,
        };
        while self
            .batches
            .iter()
            .any(|batch| batch.borrow().iter().map(weight).sum::<usize>() >= MAX_UNSENT_MESSAGES)
        {
            AsyncTimer::new(CAPACITY_POLL_INTERVAL).await;
        }
    }

    /// Starts the tasks that exchange batches with the other executors. `receive` is called with
    /// each incoming batch. `flush` is called before the batches are sent, and may add messages to
    /// them.
    pub(super) fn connect(
        self: &Rc<ExecutorMesh>,
        (senders, mut receiver): MeshChannels,
        receive: impl Fn(Vec<ExecutorMessage>) + 'static,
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
                        // Size the next batch like this one. Under load, batches have similar
                        // sizes, and growing a vector copies its messages.
                        let batch = batch.replace(Vec::with_capacity(len.min(RESERVED_MESSAGES)));

                        // Sending fails only if the other executor has stopped, and then the whole
                        // server is stopping.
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
