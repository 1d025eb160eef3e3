//! The extension module `mokv._native`, which binds the Rust client for the Python package.
//!
//! ```text
//!   Client.get ────────┐                  ┌─ polled by the calling thread      (call.rs)
//!                      ├─> a lazy `Call` ─┤
//!   AsyncClient.get ───┘                  └─ spawned by the event loop's queue (queue.rs)
//! ```
//!
//! One thread per process drives connections, watches and renewals (`runtime.rs`). It never touches
//! a Python object, so it needs no GIL, and the interpreter can exit while it runs. Results cross
//! to Python as plain data (`reply.rs`).
//!
//! The module is private. The Python files of the package have the interface and its docstrings.

mod arguments;
mod cache;
mod call;
mod connection;
mod holder;
mod queue;
mod reply;
mod runtime;
mod session;
mod stream;
mod txn;

#[pyo3::pymodule(gil_used = true)]
mod _native {
    #[pymodule_export]
    use crate::{
        arguments::timeout_seconds,
        cache::PyCache,
        call::{PyCall, run},
        connection::PyConnection,
        holder::PyHolder,
        queue::PyCallQueue,
        runtime::{finish_releases, forget_runtime},
        stream::PyStream,
        txn::{PyComparison, PyRequest},
    };
}
