//! Orders the writes of a command so that it reaches every state that fits a quota.
//!
//! A command first writes in its own order. If a quota rejects a batch, a later write may free the
//! space that the batch needs. So the command makes its deletes and shrinking puts, and then the
//! rest. A second rejection proves that the final state does not fit.
//!
//! ```text
//!   Unordered ── rejected ──> Freeing ── complete ──> Growing
//! ```

/// Selects the writes that a command makes next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli) enum QuotaPhase {
    /// No quota has rejected a write.
    Unordered,
    /// The deletes, and the puts that do not enlarge a value.
    Freeing,
    /// All remaining writes.
    Growing,
}

impl QuotaPhase {
    /// Returns whether a write belongs to this phase. A write `grows` if it creates its key or
    /// enlarges the value.
    pub(in crate::cli) fn admits(self, grows: bool) -> bool {
        !(self == QuotaPhase::Freeing && grows)
    }

    /// Returns the phase after a quota has rejected a write, or `None` if no order can help.
    pub(in crate::cli) fn after_rejection(self) -> Option<QuotaPhase> {
        (self == QuotaPhase::Unordered).then_some(QuotaPhase::Freeing)
    }

    /// Returns the phase after all writes of this one have succeeded, or `None` if none remain.
    pub(in crate::cli) fn after_completion(self) -> Option<QuotaPhase> {
        (self == QuotaPhase::Freeing).then_some(QuotaPhase::Growing)
    }
}
