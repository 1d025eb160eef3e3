//! Handles `grpc.health.v1.Health`, the standard health checks of gRPC.

use super::reflection;
use crate::proto::grpc::health::v1::health_check_response::ServingStatus;
use crate::proto::grpc::health::v1::{HealthCheckRequest, HealthCheckResponse};
use crate::service::context::{Context, Halt, Handled, Next, Reply, Resource, Stream};
use crate::service::error::{Error, Overload};

/// The interval at which a health watch polls the server's status for a change.
const WATCH_INTERVAL_MS: u64 = 500;

/// The condition that a health check tests. The service name in the request selects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// `"liveness"` and `"startup"`: the process has recovered and runs. Needs no quorum.
    Running,
    /// `""`, `"readiness"` and each gRPC service: clients should be sent to this server.
    Ready,
    /// `"integrity"`: the alarm `CORRUPT` is not raised.
    Intact,
}

impl Probe {
    /// Returns the probe for the name in a `HealthCheckRequest`.
    #[must_use]
    pub fn by_name(name: &str) -> Option<Probe> {
        match name {
            "liveness" | "startup" => Some(Probe::Running),
            "" | "readiness" => Some(Probe::Ready),
            "integrity" => Some(Probe::Intact),
            _ => reflection::has_service(name).then_some(Probe::Ready),
        }
    }
}

pub(crate) fn check(
    request: &HealthCheckRequest,
    cx: &mut Context<'_>,
) -> Handled<HealthCheckResponse> {
    match Probe::by_name(&request.service) {
        None => Err(Error::UnknownHealthService(request.service.clone()).into()),
        probe => Ok(response(probe, cx)),
    }
}

pub(crate) fn watch(
    request: &HealthCheckRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<HealthCheckRequest, HealthCheckResponse>> {
    if !cx.progress.permit(Resource::HealthWatches, cx.shared).resize(1) {
        return Err(Error::Overloaded(Overload::HealthWatches).into());
    }
    Ok(Reply::Stream(Box::new(Watch { probe: Probe::by_name(&request.service), sent: None })))
}

fn response(probe: Option<Probe>, cx: &Context<'_>) -> HealthCheckResponse {
    let status = match probe {
        Some(Probe::Ready) if !cx.shared.is_ready(cx.replica) => ServingStatus::NotServing,
        Some(Probe::Intact) if cx.replica.is_corrupt() => ServingStatus::NotServing,
        Some(_) => ServingStatus::Serving,
        None => ServingStatus::ServiceUnknown,
    };
    HealthCheckResponse { status: status.into() }
}

/// Sends the health status at once, and again at each change.
struct Watch {
    /// `None` if the service name is unknown. The health protocol requires such a call to stay open.
    probe: Option<Probe>,
    sent: Option<HealthCheckResponse>,
}

impl Stream<HealthCheckRequest, HealthCheckResponse> for Watch {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<HealthCheckResponse>> {
        let response = response(self.probe, cx);
        if self.sent.replace(response) == Some(response) {
            return Err(Halt::Sleep(WATCH_INTERVAL_MS));
        }
        Ok(Next::More(response))
    }
}
