//! Decodes the request of a call, and passes it to the service, the layer that executes calls. That
//! covers unary calls, streams, and the calls that arrive inside a pipeline stream.

use std::sync::Arc;

use bytes::Bytes;

use super::ConnectionCalls;
use crate::rpc::client_port::backend::ServiceBackend;
use crate::rpc::client_port::call::OpenCall;
use crate::rpc::client_port::exchange::HttpResponder;
use crate::service::{BudgetPermit, CallEnvelope, CallInput, Error, Request};

impl<B: ServiceBackend, R: HttpResponder> ConnectionCalls<B, R> {
    /// Decodes a request and passes it to the service. If reading or decoding it failed, reports
    /// the rejection to the service and returns the error.
    pub(super) fn decode_and_submit(
        &self,
        call: &mut OpenCall,
        message: Result<Bytes, Error>,
        permit: Option<BudgetPermit>,
    ) -> Result<(), Error> {
        let bytes = message.as_ref().map_or(0, Bytes::len);
        let request = message.and_then(|message| self.decode(call, message));
        let request =
            request.inspect_err(|error| self.report_rejection(call, bytes, error.clone()))?;
        self.submit(call, request, bytes, permit);
        Ok(())
    }

    /// Tells the service (the layer that executes calls) about a request that could not be read or
    /// decoded. The service only records the rejection. Until it has done so, the report counts as
    /// an open call, which limits how many reports a client can queue.
    fn report_rejection(&self, call: &OpenCall, bytes: usize, error: Error) {
        let backend = &self.port.backend;
        let head = call.head(&self.remote, bytes, self.now);
        let id = backend.router().open(&self.inbox, call.token, None, None);
        backend.router().close(id);
        backend.send(id, CallInput::Rejected(Box::new((head, call.options.method, error))));
    }

    /// Decodes a request. During a shutdown, rejects the calls that have no natural end, such as
    /// watches.
    pub(super) fn decode(&self, call: &OpenCall, message: Bytes) -> Result<Request, Error> {
        if self.is_draining && call.options.method.is_endless() {
            return Err(Error::ShuttingDown);
        }
        call.options.method.decode(message, self.budgets.txn)
    }

    /// Passes a decoded request to the service. `permit` is held until the service ends the call.
    pub(super) fn submit(
        &self,
        call: &mut OpenCall,
        request: Request,
        bytes: usize,
        permit: Option<BudgetPermit>,
    ) {
        let envelope =
            CallEnvelope::new(call.head(&self.remote, bytes, self.now), request, self.budgets.txn);
        let router = self.port.backend.router();
        let id = router.open(&self.inbox, call.token, Some(Arc::clone(&envelope)), permit);
        call.id = Some(id);
        self.port.backend.send(id, CallInput::Open(envelope));
    }
}
